"""What the images contain beyond the package."""

from __future__ import annotations

import pytest
from composed import IMAGES, run

pytestmark = pytest.mark.compose

PROGRAM = """
import obstore
from decoupled_diloco.common.tensors import kernels
kernels.load_kernels(kernels.FROM_PARAMETERS)
stats = [each.stats for each in vars(kernels.int4).values() if hasattr(each, "stats")]
print(sum(each.cache_hits.total() for each in stats), sum(each.cache_misses.total() for each in stats))
"""


def test_a_read_only_container_has_the_object_store_client_and_compiles_no_kernel() -> None:
    options = ("--rm", "--read-only", "--tmpfs=/tmp", "--network=none", "--entrypoint=python")
    loaded, compiled = map(int, run("docker", "run", *options, f"{IMAGES}-syncer", "-c", PROGRAM).split())
    assert loaded > 0
    assert compiled == 0
