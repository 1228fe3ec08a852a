"""The merge methods of transformers and peft models."""

from __future__ import annotations

import re
from typing import Any

import pytest
from decoupled_diloco.learner.model.layout import layout_of

pytestmark = pytest.mark.extras

SIZES = {"vocab_size": 64, "hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
DECODER = SIZES | {"intermediate_size": 128, "num_key_value_heads": 1, "pad_token_id": 0}
ATTENTION = {"q_proj", "k_proj", "v_proj", "o_proj"}


def build(auto: str, kind: str, **config: Any) -> Any:
    import transformers

    return getattr(transformers, auto).from_config(transformers.AutoConfig.for_model(kind, **config))


def matrices(model: Any) -> dict[str, set[str]]:
    """The module names of the matrices, by merge method."""
    found: dict[str, set[str]] = {}
    for spec in layout_of(model).trainable:
        if len(spec.shape) > 1:
            found.setdefault(spec.merge, set()).add(re.sub(r"(\.default)?\.weight$", "", spec.name).split(".")[-1])
    return found


@pytest.mark.parametrize(
    ("kind", "config", "expected"),
    [
        ("gpt2", SIZES, {"hidden": {"c_attn", "c_proj", "c_fc"}, "mean": {"wte", "wpe"}}),
        (
            "llama",
            DECODER,
            {"hidden": ATTENTION | {"gate_proj", "up_proj", "down_proj"}, "mean": {"embed_tokens"}, "rda": {"lm_head"}},
        ),
        (
            "mixtral",
            DECODER | {"num_local_experts": 16},
            {
                "hidden": ATTENTION,
                "experts": {"gate_up_proj", "down_proj"},
                "mean": {"embed_tokens"},
                "rda": {"lm_head", "gate"},
            },
        ),
    ],
)
def test_language_models(kind: str, config: dict[str, Any], expected: dict[str, set[str]]) -> None:
    assert matrices(build("AutoModelForCausalLM", kind, **config)) == expected


def test_a_classifier_with_as_many_labels_as_features() -> None:
    found = matrices(build("AutoModelForSequenceClassification", "bert", **SIZES, num_labels=64))
    assert (found["hidden"], found["rda"]) == ({"query", "key", "value", "dense"}, {"classifier"})


def test_lora_of_a_high_rank() -> None:
    import peft

    base = build("AutoModelForSequenceClassification", "llama", **DECODER, num_labels=64)
    model = peft.get_peft_model(base, peft.LoraConfig(r=64, task_type="SEQ_CLS"))
    assert matrices(model) == {"lora": {"lora_A", "lora_B"}, "rda": {"modules_to_save"}}
