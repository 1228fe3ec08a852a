"""The kinds of warnings that bear on the final model, which a run keeps until its summary.

They all take one path. A learner sends its own to the syncer (learner/checks/model_warnings.py), which stores them with
the ones that it finds itself (syncer/status/run_warnings.py), and publishes them as `RunMetrics.warnings`.
"""

LEARNER_WARNINGS = {
    "buffer_changed": "The model file lacks changed buffers",
    "buffers_differ": "Buffers differ between learners",
    "callback_copies_weights": "A callback keeps its own weights",
    "data_warning": "Part of the data is not used",
    "epochs_differ": "The scripts have different lengths",
    "evaluations_are_local": "A site has evaluated its local weights",
    "fewer_steps": "Each learner takes fewer steps than the script",
    "final_weights_restored": "A hook's weights were discarded",
    "frozen_changed": "The model file lacks changed frozen tensors",
    "hooks_not_called": "The Trainer is only partly supported",
    "length_unknown": "The script's length is unknown",
    "local_tensors_untrained": "Local tensors started over",
    "loss_not_checked": "The loss may need whole batches",
    "lr_not_scaled": "The learning rate schedule is cut off",
    "no_tokens": "Steps had no tokens",
    "not_finite": "A loss was not finite",
    "optimizer_copies_weights": "The optimizer keeps its own weights",
    "parameters_not_trained": "Parameters have no optimizer",
    "parameters_stand_still": "Parameters do not change",
    "rate_is_local": "The learning rate does not follow the run",
    "rows_miscounted": "The length of an epoch is wrong",
    "schedule_is_local": "The scheduler does not follow the run",
    "slow_skipping": "Skipping batches takes much time",
    "stale_model_copy": "A copy of the model starts untrained",
    "steps_skipped": "Many steps were skipped",
    "weights_replaced": "Loaded weights were discarded",
}
"""The title of each kind of warning that a learner may send. The kind is also the name of its log event."""

MODEL_WARNINGS = LEARNER_WARNINGS | {
    "checkpoint_ahead": "A checkpoint's progress was discarded",
    "data_differs": "The learners have different data",
    "data_repeated": "Part of the data was read again",
    "dataset_size_differs": "The datasets differ in size",
    "duplicate_batches": "Work is duplicated",
    "outlier": "A former learner was an outlier",
    "rates_differ": "The learners have different learning rates",
    "rows_differ": "The learners have different rows",
    "rows_repeated": "Rows are repeated",
    "short_job": "The job is short",
    "zero_deltas": "Steps did not change the model",
}
"""The titles of all stored warnings: those that learners send, and those that the syncer finds."""

WARNING_CHARACTERS = 700
"""Maximum length of a learner's warning."""
