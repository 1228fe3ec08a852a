"""`diloco rescue`: rebuilds a run whose storage is lost from the copies that its learners hold."""
