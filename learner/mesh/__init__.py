"""A learner that spans several processes, which train one model together with DDP, FSDP2 or HSDP."""
