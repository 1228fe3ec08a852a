"""The task behind --model: a Hugging Face causal language model, trained in full or with LoRA."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from importlib import import_module
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from ..common.errors import SettingError
from ..common.numerics import generator
from ..common.printable import printable
from ..common.run.folder import REPORTED_PART, Part
from ..common.tensors.device import trains_in_bfloat16
from .pretrained import explained, model_folder, require
from .rows import Row, Rows
from .sequence_file import SequenceFile
from .sequences import IGNORED, Labeled, conversation, render, sequences
from .task import Batch, DataSet, Examples, Size, Task

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn
    from torch.optim import Optimizer

LEAST_VOCABULARY = 0.75
"""A tokenizer is rejected as mismatched if it has fewer tokens than this share of the model's embedding rows. The share
is below 1 because embeddings are often padded."""
SAMPLED_ROWS = 200
"""Number of rows that are tokenized before training, to estimate their lengths."""
TEMPERATURE = 0.8


class HuggingFaceTask(Task):
    """Trains a Hugging Face causal language model, in full or with LoRA.

    A batch is (inputs, targets, attention mask), padded on the right. Losses are in nats per predicted token.
    """

    parts = (REPORTED_PART,)
    reports_perplexity = True
    has_small_evaluations = False

    def check(self) -> None:
        require("transformers", "datasets", "jinja2", "pyarrow", *(["peft"] if self.settings.lora else []))

    # --- model -------------------------------------------------------------------------------------------------------
    @property
    def _name(self) -> str:
        return self.local.model or self.settings.model

    @cached_property
    def folder(self) -> Path:
        """The folder with the configuration and the tokenizer."""
        return model_folder(self.settings, self.local.model, weights=False)

    @cached_property
    def tokenizer(self) -> Any:
        """The model's tokenizer. Raises SettingError if it, the configuration and the settings do not fit together."""
        config = load_config(self.folder, self._name).get_text_config()
        positions = getattr(config, "max_position_embeddings", None) or 0
        if 0 < positions < self.settings.sequence_length:
            raise SettingError(
                f"--sequence-length {self.settings.sequence_length} is more than the {positions} positions of model "
                f"{self._name}; lower it"
            )
        tokenizer = load_tokenizer(self.folder, self._name)
        if tokenizer.vocab_size > config.vocab_size or len(tokenizer) < LEAST_VOCABULARY * config.vocab_size:
            raise SettingError(
                f"model {self._name} embeds {config.vocab_size} tokens, but its tokenizer has {len(tokenizer)}; save "
                "the model's own tokenizer in its folder"
            )
        return tokenizer

    def model(self, seed: int) -> nn.Module:
        """Build the model in f32, because optimizer steps are too small for the bf16 of many checkpoints."""
        return self._build(seed, "float32")

    def model_on(self, seed: int, device: torch.device) -> nn.Module:
        """Build the model on `device`. On a GPU with bf16, a frozen LoRA base keeps the dtype of its checkpoint."""
        return self._build(seed, "auto" if self.settings.lora and trains_in_bfloat16(device) else "float32").to(device)

    def _build(self, seed: int, dtype: str) -> nn.Module:
        import torch

        settings = self.settings
        folder = model_folder(settings, self.local.model, weights=True)
        with torch.random.fork_rng(devices=[]), explained(f"cannot train model {self._name}"):
            torch.manual_seed(seed)
            model = load_model(folder, self._name, dtype, pretrained=True)
            model.name_or_path = settings.model  # join() records it, and it would be a path in the cache
            if _sees_ahead(model):
                raise SettingError(
                    f"model {self._name} ({model.config.model_type}) sees the tokens that it should predict; set "
                    "--model to a causal language model, such as GPT-2 or Llama"
                )
            if settings.gradient_checkpointing:
                # The method was renamed during transformers 5.
                enable = getattr(model, "activation_checkpointing_enable", None) or model.gradient_checkpointing_enable
                enable({"use_reentrant": False})
            if settings.lora:
                torch.manual_seed(seed)
                model = self._with_lora(model)
        return cast("nn.Module", model.train())

    def skeleton(self) -> Any:
        """Build the model without weights, which checks its settings before anything large is downloaded."""
        import torch

        for library in ("transformers.modeling_utils", *(["peft"] if self.settings.lora else [])):
            import_module(library)  # not on the meta device, which would apply to their constants
        with torch.device("meta"), explained(f"cannot train model {self._name}"):
            model = load_model(self.folder, self._name, "float32", pretrained=False)
            return self._with_lora(model) if self.settings.lora else model

    def _with_lora(self, model: Any) -> Any:
        import peft

        settings = self.settings
        targets = settings.lora_targets.replace(",", " ").split()
        for target in targets:  # peft ignores a misspelled name if another one matches
            if targets != ["all-linear"] and not any(f".{n}".endswith(f".{target}") for n, _ in model.named_modules()):
                layers = {name.split(".")[-2] for name, weight in model.named_parameters() if weight.ndim == 2}
                raise SettingError(
                    f"model {self._name} has no module {target}; choose --lora-targets from {', '.join(sorted(layers))}"
                )
        targets = targets or peft.utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING.get(model.config.model_type)
        config = peft.LoraConfig(
            task_type="CAUSAL_LM",
            r=settings.lora,
            lora_alpha=settings.resolved_lora_alpha,
            target_modules=targets if targets and targets != ["all-linear"] else "all-linear",
            fan_in_fan_out=any(type(module).__name__ == "Conv1D" for module in model.modules()),
        )
        return peft.get_peft_model(model, config)

    def optimizer(self, model: nn.Module) -> Optimizer:
        """Create AdamW for the trainable parameters, without weight decay."""
        import torch

        trained = [p for p in model.parameters() if p.requires_grad]
        return torch.optim.AdamW(trained, betas=(0.9, 0.95), weight_decay=0.0, fused=True)

    def hidden_matrices(self, model: nn.Module) -> list[Tensor]:
        """Return the weights of linear layers, including LoRA's, except the input embeddings and the output layer."""
        from torch import nn
        from transformers.pytorch_utils import Conv1D

        ends = cast("Any", model).get_input_embeddings(), cast("Any", model).get_output_embeddings()
        excluded = {p for module in ends if module is not None for p in module.parameters()}
        weights = (module.weight for module in model.modules() if isinstance(module, nn.Linear | Conv1D))
        return [weight for weight in weights if weight.ndim == 2 and weight not in excluded]

    # --- data --------------------------------------------------------------------------------------------------------
    @cached_property
    def _rows(self) -> Rows:
        if self.path is None:
            raise SettingError(f"a run of model {self.settings.model} needs --data: a file, a folder or a Hub dataset")
        return Rows(self.path, self.settings)

    @cached_property
    def _evaluation_rows(self) -> Rows:
        return self._rows if self.local.eval_data is None else Rows(self.local.eval_data, self.settings)

    @cached_property
    def data(self) -> DataSet:
        rows = self._rows
        return self._describe(str(self.path), rows, rows.training)

    @cached_property
    def evaluation_data(self) -> DataSet:
        source = str(self.local.eval_data or f"the held-out part of {self.path}")
        return self._describe(source, self._evaluation_rows, self._held_out_rows)

    @property
    def _held_out_rows(self) -> list[Row]:
        if self.local.eval_data is not None:
            return self._evaluation_rows.head
        if not self._rows.held_out:
            reason = f"{self.path} is too small to hold" if self.settings.hold_out else "this run does not hold"
            raise SettingError(f"{reason} out any rows for evaluation; pass --eval-data")
        return self._rows.held_out

    def _describe(self, source: str, rows: Rows, used: Sequence[Row]) -> DataSet:
        """Return the dataset's size, hash and warnings. Raises SettingError if the rows in `used` are unusable."""
        tokenizer = self.tokenizer
        length = self.settings.sequence_length
        chats = [row for row in used if row.messages]
        for row in chats:
            if row.needs_template:
                render(row, tokenizer)
        if not any(sequences(used, tokenizer, length)):
            raise SettingError(
                f"no row of {source} has a reply within its first {length} tokens; start a run with a higher "
                "--sequence-length"
            )
        sizes = [len(conversation(row, tokenizer)[-1].tokens) - 1 for row in chats[:SAMPLED_ROWS]]
        warnings = []
        if missing := rows.missing_columns:
            warnings.append(printable(f"{source} has no column {min(missing)}, so that part of --columns is ignored"))
        if too_long := sum(size > length for size in sizes):
            warnings.append(
                f"{too_long} of {len(sizes)} sampled rows of {printable(source)} exceed --sequence-length {length} "
                f"(the longest has {max(sizes)} tokens); such rows are truncated, or skipped if no reply remains"
            )
        return DataSet(
            source=printable(source), tokens=rows.size_bytes, sha256=rows.sha256, warning="; ".join(warnings)
        )

    def check_owners_data(self) -> None:
        """Raise SettingError if --data lacks a column of --columns, or overlaps with --eval-data.

        Only the machine that starts the run checks this, because learners that join may have different columns.
        """
        rows = self._rows
        eval_data = self.local.eval_data
        if rows.missing_columns:
            raise SettingError(f"{self.path} has no column {min(rows.missing_columns)}; correct --columns, or omit it")
        if eval_data is not None:
            trained = {row.content for row in rows.training}
            evaluated = self._held_out_rows
            if rows.includes(eval_data) or sum(row.content in trained for row in evaluated) > len(evaluated) / 2:
                raise SettingError(
                    f"the rows of --eval-data {eval_data} are also in --data {self.path}; use separate files or a "
                    "different split, such as OWNER/NAME::test, or omit --eval-data to hold out rows"
                )

    def passes(self, steps: int) -> float | None:
        """Estimate the passes over the data in `steps` optimizer steps. None for a stream, whose size is unknown."""
        rows = self._rows.training
        length = self.settings.sequence_length
        sample = rows[:SAMPLED_ROWS]
        chats = sequences((row for row in sample if row.messages), self.tokenizer, length)
        texts = sequences((row for row in sample if not row.messages), self.tokenizer, length)
        positions = sum(length for _ in chats) + sum(len(each.tokens) - 1 for each in texts)
        if self._rows.is_streamed or not positions:
            return None
        return steps * self.settings.tokens_per_step / (positions * len(rows) / len(sample))

    def batches(self, seed: int, name: str, incarnation: int) -> Iterator[Batch]:
        """Return an endless iterator of shuffled batches, each of which holds all micro-batches of one step."""
        rows = self._rows.shuffled(generator("train", seed, name, incarnation))
        return _Batches(rows, self.tokenizer, self.settings.sequence_length, self.settings.sequences_per_step)

    def check_countable(self) -> None:
        """Raise SettingError if --data is streamed from the Hub, so that its rows cannot be counted for --epochs."""
        if not self._rows.is_countable:
            raise SettingError(
                f"{self.path} is streamed from the Hub, so the length of an epoch is unknown; start the run with "
                "--steps, or download the dataset and pass its folder as --data"
            )

    def examples(self, directory: Path) -> Examples:
        """Tokenize the training rows for --epochs. Each example is one sequence, not one row."""
        self.check_countable()
        stored = SequenceFile(
            sequences(self._rows.in_order(), self.tokenizer, self.settings.sequence_length), directory
        )
        return Examples(len(stored), lambda numbers: _padded(stored[number] for number in numbers))

    def held_out(self, part: Part, examples: int, seed: int) -> Batch:
        del part, seed
        return _padded(islice(sequences(self._held_out_rows, self.tokenizer, self.settings.sequence_length), examples))

    def tokens(self, batch: Batch) -> int:
        """Count the tokens in `batch`, including prompts and excluding padding."""
        return int(batch[2].sum())

    # --- training and evaluation -------------------------------------------------------------------------------------
    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the cross-entropy per predicted token. On a GPU the model computes in bf16.

        The auxiliary loss of a mixture of experts adds to the gradient but not to the value, so that reported losses
        stay comparable between models.
        """
        import torch

        inputs, targets, mask = batch
        with torch.autocast(inputs.device.type, torch.bfloat16, enabled=trains_in_bfloat16(inputs.device)):
            output = model(input_ids=inputs, attention_mask=mask, use_cache=False)
        logits = output.logits.float().flatten(0, 1)
        loss = torch.nn.functional.cross_entropy(logits, targets.flatten(), ignore_index=IGNORED)
        if isinstance(auxiliary := output.get("aux_loss"), torch.Tensor):
            loss = loss + _auxiliary_weight(model) * (auxiliary - auxiliary.detach())
        return loss

    def _partial_losses(self, model: nn.Module, batch: Batch, size: int) -> Iterator[Tensor]:
        """Yield the losses of micro-batches, weighted so that they sum to the loss of the whole batch."""
        device = next(model.parameters()).device
        total = int((batch[1] != IGNORED).sum())
        for first in range(0, len(batch[0]), size):
            inputs, targets, mask = (tensor[first : first + size] for tensor in batch)
            width = int(mask.sum(1).max())
            share = int((targets != IGNORED).sum()) / total
            yield share * self.loss(model, tuple(t[:, :width].contiguous().to(device) for t in (inputs, targets, mask)))

    def backward(self, model: nn.Module, batch: Batch) -> Tensor:
        import torch

        torch.manual_seed(int(batch[0].sum()))  # so that a replay repeats the dropout
        losses = []
        for loss in self._partial_losses(model, batch, self.settings.batch_sequences):
            torch.autograd.backward(loss)
            losses.append(loss.detach())
        return torch.stack(losses).sum()

    def evaluate(self, model: nn.Module, part: Part, size: Size, seed: int) -> float:
        """Return the held-out loss. It ignores `size`, because a different sample would mask a fine-tune's effect."""
        import torch

        del size
        batch = self.held_out(part, self.settings.eval_sequences, seed)
        with torch.no_grad():
            return sum(map(float, self._partial_losses(model.eval(), batch, self.settings.batch_sequences)))

    def sample(self, model: nn.Module, prompt: str, length: int, seed: int) -> str:
        """Return `prompt` and up to `length` tokens. A model with a chat template replies to the prompt."""
        import torch

        tokenizer = self.tokenizer
        generating = cast("Any", model.eval())
        is_chat = bool(tokenizer.chat_template)
        chat = Row("--prompt", messages=({"role": "user", "content": prompt},))
        text = render(chat, tokenizer, is_prompt=True) if is_chat else prompt or "\n"
        given = tokenizer.encode(text, add_special_tokens=not is_chat)
        if positions := getattr(generating.config, "max_position_embeddings", None):
            length = min(length, positions - len(given))
        if length <= 0:
            return prompt
        inputs = torch.tensor([given], dtype=torch.int64, device="cpu")
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            (tokens,) = generating.generate(
                input_ids=inputs,
                attention_mask=torch.ones_like(inputs),
                max_new_tokens=length,
                do_sample=True,
                temperature=TEMPERATURE,
                pad_token_id=0,
            )
        before, after = (tokenizer.decode(each, skip_special_tokens=True) for each in (given, tokens))
        return prompt + ("\n" if is_chat else "") + str(after[len(before) :])


class _Batches(Iterator[Batch]):
    """An endless iterator that tokenizes rows into batches, with a position that can be saved and restored.

    The position consists of a row's index, the tokens left over before that row, and the sequences taken since.
    """

    def __init__(self, rows: Iterator[Row], tokenizer: Any, length: int, size: int) -> None:
        self._rows = enumerate(rows)
        self._size = size
        self._packed: list[int] = []
        self._position: dict[str, Any] = {"row": 0, "packed": [], "sequences": 0}
        self._sequences = sequences(self._read(), tokenizer, length, self._packed)

    def _read(self) -> Iterator[Row]:
        for index, row in self._rows:
            self._position = {"row": index, "packed": list(self._packed), "sequences": 0}
            yield row

    def _take(self) -> Labeled:
        sequence = next(self._sequences)
        self._position["sequences"] += 1
        return sequence

    def __next__(self) -> Batch:
        return _padded(self._take() for _ in range(self._size))

    def state_dict(self) -> dict[str, Any]:
        return dict(self._position)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Advance a new iterator to a saved position. Earlier rows are read, but not tokenized."""
        for _ in range(state["row"]):
            next(self._rows)
        self._packed[:] = state["packed"]
        for _ in range(state["sequences"]):
            self._take()


def _padded(batch: Iterable[Labeled]) -> Batch:
    import torch

    rows = list(batch)
    inputs = torch.zeros(len(rows), max(len(row.tokens) for row in rows) - 1, dtype=torch.int64, device="cpu")
    targets = torch.full_like(inputs, IGNORED)
    mask = torch.zeros_like(inputs)
    for i, (tokens, labels) in enumerate(rows):
        used = slice(len(tokens) - 1)
        inputs[i, used] = inputs.new_tensor(tokens[:-1])
        targets[i, used] = inputs.new_tensor(labels[1:])
        mask[i, used] = 1
    return inputs, targets, mask


def load_config(folder: Path, name: str) -> Any:
    """Load the configuration of a causal language model that needs no code from the Hub."""
    with explained(f"cannot load model {name}"):
        import transformers

        transformers.utils.logging.disable_progress_bar()
        config = transformers.AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
        # A configuration can name kernels on the Hub, which transformers would download and run. Keyword arguments do
        # not prevent that: in transformers 5.6, the file's private keys override them.
        config._attn_implementation = "eager" if config.output_attentions else None  # noqa: SLF001
        config._experts_implementation = None  # noqa: SLF001
    remedy = "use your own script for it (docs/train/trainers.md)"
    if type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        raise SettingError(f"model {name} ({config.model_type}) is not a causal language model; {remedy}")
    if any(getattr(each, "quantization_config", None) for each in (config, config.get_text_config())):
        raise SettingError(f"model {name} is quantized; set --model to the original, or {remedy}")
    return config


def load_tokenizer(folder: Path, name: str) -> Any:
    with explained(f"cannot load the tokenizer of model {name}"):
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    # Before transformers 5.10, save_pretrained() uses these names as paths without checking them.
    for template in tokenizer.chat_template if isinstance(tokenizer.chat_template, dict) else ():
        if not re.fullmatch(r"[\w .-]+", str(template)):
            raise SettingError(
                f"model {name} has a chat template named {template!r}, which is not a plain file name; rename it, or "
                "use a different model"
            )
    return tokenizer


def load_model(folder: Path, name: str, dtype: str, *, pretrained: bool) -> Any:
    """Load the model in `folder`, with its weights or with random ones."""
    options = {"config": load_config(folder, name), "dtype": dtype, "trust_remote_code": False}
    with explained(f"cannot load model {name}"):
        from transformers import AutoModelForCausalLM

        if not pretrained:
            return AutoModelForCausalLM.from_config(**options)
        # With use_kernels, which recent releases enable by default, train() and eval() download code on a GPU.
        model, report = AutoModelForCausalLM.from_pretrained(
            folder, local_files_only=True, use_safetensors=True, use_kernels=False, output_loading_info=True, **options
        )
    if missing := report["missing_keys"]:
        raise SettingError(f"model {name} has no weights for {min(missing)}; set --model to a complete language model")
    return model


def _auxiliary_weight(model: Any) -> float:
    """Return the coefficient that the model gives its auxiliary loss when it computes the total loss itself."""
    for owner in (model, model.config.get_text_config()):
        for name in ("router_aux_loss_coef", "aux_loss_coef"):
            if hasattr(owner, name):
                return float(getattr(owner, name))
    raise SettingError("the model has an auxiliary loss but no weight for it; set router_aux_loss_coef in config.json")


def _sees_ahead(model: Any) -> bool:
    """Return whether the model attends to future tokens, like BERT, which transformers also builds as a causal LM."""
    import torch

    inputs = torch.tensor([[0, 0], [0, 1]], dtype=torch.int64, device="cpu")
    with torch.no_grad():
        one, other = model.eval()(input_ids=inputs, attention_mask=torch.ones_like(inputs)).logits[:, 0]
    return bool((one - other).abs().max() > max(1e-4, 8 * torch.finfo(model.dtype).eps) * one.abs().max())
