"""Task `hf`: any causal language model of Hugging Face transformers, on text that its tokenizer has split into tokens.

Losses are in nats per byte of text, as in the built-in task, so that models with different tokenizers can be compared:
the loss per token, times the tokens per byte.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from textwrap import shorten
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from ...common.config import TaskSettings, flag
from ...common.errors import MissingLibrary, SettingError
from ...common.run.folder import Part
from ...common.run.huggingface_files import HuggingFaceFiles
from .task import Batch, Size
from .text_task import Bytes, Corpus, TextTask, load_corpus

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

TOKEN_BYTES = 8
"""Bytes of text that are tokenized for each token of a window. Most tokens are shorter; if not, more text is taken."""
LEAST_VOCABULARY = 0.75
"""Share of the embedded tokens that a model's own tokenizer has at least. Often it has a few less than all."""
TYPICAL_TOKEN_BYTES = 4
"""Of English. An evaluation is as exact as its text is long."""
TEMPERATURE = 0.8


class HuggingFaceTask(TextTask):
    """A batch is (inputs, targets, sizes): int64 [sequences, sequence_length] twice, and the bytes of text of each row
    of targets, int64 [sequences].
    """

    pass_tokens = 2**9
    """Fewer, since each has a logit for every token of the vocabulary, often 100,000."""

    def check(self) -> None:
        if find_spec("transformers") is None:
            raise MissingLibrary.of("--task hf", "transformers[torch]>=5", extra="huggingface")
        hashes = self.model_files.hashes()
        for name in ("model_config_hash", "tokenizer_hash"):
            expected = getattr(self.settings, name)
            if name not in hashes:
                raise SettingError(
                    f"--task hf needs {flag(name)}; give the folder with the model's config.json and tokenizer.json"
                )
            if hashes[name] != expected:
                raise SettingError(
                    f"{flag(name)} differs from the run's file (SHA-256 {hashes[name][:12]}, not {expected[:12]}); "
                    "give a copy of that one"
                )
        for name in ("layers", "width"):
            if getattr(self.settings, name) != getattr(TaskSettings, name):
                raise SettingError(f"{flag(name)} is for --task text; the file of --model-config has the model's size")

    @cached_property
    def data(self) -> Corpus:
        return load_corpus(self.path, self.settings.sequence_length, TOKEN_BYTES)

    @cached_property
    def tokenizer(self) -> Any:
        from tokenizers import Tokenizer

        with _errors_name("--tokenizer"):
            tokenizer = Tokenizer.from_file(str(self.model_files.tokenizer_json))
        tokenizer.no_truncation()
        tokenizer.no_padding()
        return tokenizer

    def model(self, seed: int) -> nn.Module:
        """In f32, since the steps of an optimizer are too small for bf16, which many configurations name."""
        import torch

        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            model: Any = new_model(self.model_files, torch.float32)
        model.config.use_cache = False  # of keys and values: only generate() needs it, and asks for it
        self._check_fits(model)
        return cast("nn.Module", model)

    def _check_fits(self, model: Any) -> None:
        """SettingError unless the model can be trained with these settings and this tokenizer."""
        longest, tokens = getattr(model.config, "max_position_embeddings", None), self.tokenizer.get_vocab_size(False)
        if longest is not None and self.settings.sequence_length > longest:
            raise SettingError(
                f"--sequence-length {self.settings.sequence_length} is more than the {longest} positions of the model "
                "in --model-config; lower it"
            )
        if tokens > (rows := model.get_input_embeddings().weight.shape[0]):
            raise SettingError(
                f"--tokenizer has {tokens} tokens, and the model in --model-config embeds {rows}; give the model's own "
                "tokenizer, or raise vocab_size in the configuration of a new model"
            )
        if tokens < LEAST_VOCABULARY * rows:
            raise SettingError(
                f"--tokenizer has only {tokens} tokens, and the model in --model-config embeds {rows}; give the "
                "model's own tokenizer, or lower vocab_size in the configuration of a new model"
            )
        if _sees_ahead(model):
            raise SettingError(
                f"the model in --model-config ({model.config.model_type}) sees the tokens that it should predict; give "
                "one that sees only those before, such as gpt2 or llama"
            )

    def optimizer(self, model: nn.Module) -> Optimizer:
        """AdamW with weight decay for matrices only."""
        import torch

        matrices = [p for p in model.parameters() if p.ndim >= 2]
        vectors = [p for p in model.parameters() if p.ndim < 2]
        groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
        return torch.optim.AdamW(groups, betas=(0.9, 0.95), fused=True)

    def _windows(self, text: Bytes, random: np.random.Generator, count: int) -> Batch:
        """A batch of `count` windows at random places of `text`. Only these are tokenized, at a second per MB."""
        import torch

        length, places = self.settings.sequence_length, random.random(count)
        size = TOKEN_BYTES * (length + 1)
        while True:
            starts = (places * max(1, len(text) - size)).astype(np.int64)
            pieces = [text[start : start + size].tobytes().decode("utf-8", "ignore") for start in starts]
            encoded = self.tokenizer.encode_batch(pieces, add_special_tokens=False)
            if all(len(row) > length for row in encoded):
                break
            if size >= len(text):
                raise SettingError(
                    f"{self.data.source} has a part with fewer than the {length + 1} tokens that one sequence needs; "
                    "give --data more text, or take shorter sequences"
                )
            size *= 2
        tokens = torch.tensor([row.ids[: length + 1] for row in encoded], device="cpu", dtype=torch.int64)
        ends = [(row.offsets[0][1], row.offsets[length][1]) for row in encoded]
        sizes = [len(piece[first:last].encode()) for piece, (first, last) in zip(pieces, ends, strict=True)]
        inputs, targets = tokens[:, :-1].contiguous(), tokens[:, 1:].contiguous()
        return inputs, targets, torch.tensor(sizes, device="cpu", dtype=torch.int64)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Cross-entropy in nats per token. On a GPU the model computes in bf16.

        The auxiliary loss of a mixture of experts adds to the gradient but not to the value, so that reported losses
        stay comparable between models.
        """
        import torch

        inputs, targets, _ = batch
        with torch.autocast(inputs.device.type, torch.bfloat16, enabled=inputs.device.type == "cuda"):
            output = model(input_ids=inputs)
        loss = torch.nn.functional.cross_entropy(output.logits.float().flatten(0, 1), targets.flatten())
        if isinstance(auxiliary := output.get("aux_loss"), torch.Tensor):
            loss = loss + _auxiliary_weight(model) * (auxiliary - auxiliary.detach())
        return loss

    def inner_step(
        self, model: nn.Module, optimizer: Optimizer, batch: Batch, *, fraction: float, local_step: int
    ) -> float:
        import torch

        torch.manual_seed(int(batch[0].sum()))  # of dropout, so that a replay repeats it
        loss = super().inner_step(model, optimizer, batch, fraction=fraction, local_step=local_step)
        return loss * _tokens_per_byte(batch)

    def evaluated_examples(self, size: Size) -> int:
        """About as much text as in the built-in task, whose tokens are bytes."""
        return max(1, super().evaluated_examples(size) // TYPICAL_TOKEN_BYTES)

    def evaluate(self, model: nn.Module, part: Part, size: Size, seed: int) -> float:
        loss = super().evaluate(model, part, size, seed)
        return loss * _tokens_per_byte(self.held_out(part, self.evaluated_examples(size), seed))

    def sample(self, model: nn.Module, prompt: str, length: int, seed: int) -> str:
        """`prompt` and about `length` bytes. The model sees no more than the last `sequence_length` tokens."""
        import torch

        window = self.settings.sequence_length
        tokens = self.tokenizer.encode(prompt or "\n", add_special_tokens=False).ids
        given, generate = len(tokens), cast("Any", model).generate
        start = self.tokenizer.decode(tokens, skip_special_tokens=False)
        written = b""
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            while len(written) < length and len(tokens) - given < length:  # a token may have no text
                seen = torch.tensor([tokens[-max(1, window // 2) :]], device="cpu", dtype=torch.int64)
                room = min(max(1, window - seen.shape[1]), length - (len(tokens) - given))
                made = generate(
                    seen,
                    attention_mask=torch.ones_like(seen),
                    max_new_tokens=room,
                    do_sample=True,
                    temperature=TEMPERATURE,
                    pad_token_id=0,
                )
                tokens += made[0, seen.shape[1] :].tolist()
                written = self.tokenizer.decode(tokens, skip_special_tokens=False)[len(start) :].encode()
        return prompt + written[:length].decode("utf-8", "ignore")


def _tokens_per_byte(batch: Batch) -> float:
    _, targets, sizes = batch
    return targets.numel() / max(1, int(sizes.sum()))


# --- the library -----------------------------------------------------------------------------------------------------
def new_model(model_files: HuggingFaceFiles, dtype: Any) -> Any:
    """The model of a configuration, with new values. SettingError if this version of transformers cannot build it."""
    try:
        import transformers
    except ImportError as error:
        raise SettingError(f"the library transformers is installed here, but does not load: {error}") from error
    transformers.utils.logging.disable_progress_bar()
    with _errors_name("--model-config"):
        path = str(model_files.config_json)
        config = transformers.AutoConfig.from_pretrained(path, local_files_only=True, trust_remote_code=False)
        if type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
            raise ValueError(f"{config.model_type} is no causal language model, such as gpt2 or llama")
        return transformers.AutoModelForCausalLM.from_config(config, dtype=dtype, trust_remote_code=False)


def _auxiliary_weight(model: Any) -> float:
    """The coefficient that the model gives its auxiliary loss when it computes the total loss itself."""
    for owner in (model, model.config.get_text_config()):
        for name in ("router_aux_loss_coef", "aux_loss_coef"):
            if hasattr(owner, name):
                return float(getattr(owner, name))
    raise SettingError(
        "the model has an auxiliary loss but no weight for it; set router_aux_loss_coef in --model-config"
    )


def _sees_ahead(model: Any) -> bool:
    """Whether the second token changes the prediction after the first, as in BERT, which transformers also builds as a
    causal language model.
    """
    import torch

    model.eval()
    with torch.no_grad():
        one, other = model(input_ids=torch.tensor([[0, 0], [0, 1]], dtype=torch.int64, device="cpu")).logits[:, 0]
    model.train()
    return not torch.allclose(one, other, rtol=1e-3, atol=1e-6)


def write_folder(weights: Path, model_files: HuggingFaceFiles, folder: Path) -> None:
    """Write a folder for `from_pretrained`: the model in the file `weights`, its configuration and its tokenizer.

    SettingError if the configuration is of another model, or the folder cannot be written.
    """
    import torch
    from safetensors.torch import load_file

    tensors: Mapping[str, Tensor] = load_file(weights)
    with torch.device("meta"):  # its values come from the file, without a copy
        model = new_model(model_files, torch.float32)
    first = next(iter(model.state_dict()))
    # Names have a prefix if the model was inside another module, such as a LightningModule.
    front = next((name.removesuffix(first) for name in tensors if name.endswith(first)), "")
    own = {name.removeprefix(front): tensor for name, tensor in tensors.items() if name.startswith(front)}
    with _errors_name("--model-config"):
        model.load_state_dict(own, assign=True)
    model.tie_weights()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        model.save_pretrained(folder)
        for weights_file in folder.glob("*.safetensors"):  # it makes these readable by their owner only
            weights_file.chmod((folder / "config.json").stat().st_mode)
        model_files.copy_to(folder, leave_out="config.json")  # the model has written its own, with its dtype
    except OSError as error:
        raise SettingError(f"cannot write {folder}: {error.strerror or error}; choose another --to") from error


@contextmanager
def _errors_name(option: str) -> Iterator[None]:
    """SettingError for whatever the libraries raise about the file of `option`; they have no class for it."""
    try:
        yield
    except Exception as error:
        sentence, *_ = re.split(r"(?<=[a-z)])[.] ", " ".join(str(error).split()))
        raise SettingError(f"{option} cannot be used: {shorten(sentence, 300)}") from error
