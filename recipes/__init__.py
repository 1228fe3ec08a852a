"""The built-in learner, its tasks and the evaluator. The learner uses a session as a user's script would."""
