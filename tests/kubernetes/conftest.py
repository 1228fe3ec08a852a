"""The tests use only the kubectl context in KUBE_CONTEXT, each in a namespace of its own."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator

import pytest
from kubernetes_cluster import Namespace


@pytest.fixture
def namespace(request: pytest.FixtureRequest) -> Iterator[Namespace]:
    """A namespace that admits only pods which meet the restricted Pod Security Standard."""
    context, image = os.environ.get("KUBE_CONTEXT"), os.environ.get("IMAGE")
    if not (context and image):
        pytest.fail("name a cluster and an image that it can run: make test-kubernetes KUBE_CONTEXT=NAME IMAGE=NAME")
    made, failures = Namespace(context, f"diloco-test-{secrets.token_hex(3)}", image), request.session.testsfailed
    made.kubectl("create", "namespace", made.name)
    try:
        made.kubectl("label", "namespace", made.name, "pod-security.kubernetes.io/enforce=restricted")
        yield made
        if request.session.testsfailed > failures:
            print(made.kubectl("get", "pods,jobs", check=False))
            print(made.kubectl("get", "events", "--field-selector=type=Warning", check=False))
            selector = "--selector=app.kubernetes.io/name=decoupled-diloco"
            print(made.kubectl("logs", selector, "--all-containers", "--prefix", "--tail=25", check=False))
    finally:
        made.kubectl("delete", "namespace", made.name, "--wait=false")
