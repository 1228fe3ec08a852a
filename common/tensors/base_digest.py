"""Digest of a base tensor, and a comparison that accepts one checkpoint in different floating-point dtypes.

No single hash can do that. Rounding f32 to bf16 directly and through f16 gives different results (double rounding), and
f16 loses small values that bf16 keeps. So a digest holds one hash for each precision.
"""

from __future__ import annotations

import math
import sys
from typing import Annotated

from msgspec import Meta

from ..schema import Record

HASH_BYTES = 6
"""Length of each hash: enough to detect mistakes, and small enough for a Hello. It is no defense against lying."""
BF16_ERROR = 2**-7
F16_SUBNORMAL_ERROR = 2**-24
"""Tolerances for comparing the RMS of two differently rounded copies of a tensor. BF16_ERROR is relative: twice the
rounding error of bf16. F16_SUBNORMAL_ERROR is absolute: twice that of an f16 subnormal."""
Hash = Annotated[str, Meta(max_length=2 * HASH_BYTES)]


class BaseDigest(Record, frozen=True):
    """Hashes of a frozen base tensor, comparable across dtypes. Integer and quantized tensors have only `exact`."""

    exact: Annotated[Hash, Meta(min_length=1)]
    """Hash of the values in the first of bf16, f16 and f32 that represents all of them exactly."""
    bf16: Hash = ""
    f16: Hash = ""
    """Hash of the tensor's values after rounding to f16. The field `bf16` is the same for bf16."""
    signs: Hash = ""
    """Hash of the sign bits, which no rounding changes."""
    rms: Annotated[float, Meta(ge=0, le=sys.float_info.max)] = 0.0
    """Root mean square of the values."""
    fits_f16: bool = False
    """Whether f16 represents all values exactly."""

    def matches(self, other: BaseDigest) -> bool:
        """Return whether both digests stand for the same weights, even if they were rounded to different dtypes."""
        return self._is_rounding_of(other) or other._is_rounding_of(self)

    def _is_rounding_of(self, other: BaseDigest) -> bool:
        is_equal = self.exact == other.exact
        is_bf16_rounding = self.exact == other.bf16
        is_f16_rounding = self.fits_f16 and self.f16 == other.f16
        if is_equal or is_bf16_rounding or is_f16_rounding:
            return True
        is_bf16_and_f16_pair = self.exact == self.bf16 and other.exact == other.f16
        if not is_bf16_and_f16_pair:
            return False
        # Neither the bf16 nor the f16 copy of an f32 checkpoint determines the other. But fine-tuning flips the signs
        # of weights near zero, even if it moves them by less than the rounding error of a typical weight.
        is_same_scale = math.isclose(self.rms, other.rms, rel_tol=BF16_ERROR, abs_tol=F16_SUBNORMAL_ERROR)
        return is_same_scale and self.signs == other.signs
