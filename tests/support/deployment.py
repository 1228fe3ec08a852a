"""Timeouts and folders for one learner. The environment would apply them to all learners in the test's process."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from decoupled_diloco import Session, join
from decoupled_diloco.common.config import DEPLOYMENT_FIELDS, LearnerConfig
from decoupled_diloco.learner.arguments import deployed_as


def deployed(**settings: Any) -> AbstractContextManager[None]:
    """Apply these deployment settings to whatever joins in this thread."""
    return deployed_as(LearnerConfig(name="unused", **settings))


def join_deployed(*arguments: Any, **options: Any) -> Session:
    """Call join(), with the deployment settings among `options` applied."""
    settings = {name: options.pop(name) for name in DEPLOYMENT_FIELDS if name in options}
    with deployed(**settings):
        return join(*arguments, **options)
