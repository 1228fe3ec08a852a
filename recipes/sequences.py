"""Tokenization of rows: text is packed, and conversations go through the chat template with their prompts masked."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from ..common.errors import SettingError
from .pretrained import explained
from .rows import Message, Row

IGNORED = -100
"""Label of a token that is not trained on."""


class Labeled(NamedTuple):
    """A sequence of tokens. Each label is the token at the same position, or IGNORED."""

    tokens: list[int]
    labels: list[int]


def sequences(rows: Iterable[Row], tokenizer: Any, length: int, packed: list[int] | None = None) -> Iterator[Labeled]:
    """Tokenize `rows` into sequences of up to `length` + 1 tokens, each with at least one token to predict.

    Conversations are truncated, and texts are concatenated and split. `packed` holds the text tokens that do not fill a
    sequence yet, and is updated in place.
    """
    packed = [] if packed is None else packed
    for row in rows:
        if row.messages:
            for tokens, labels in conversation(row, tokenizer):
                if any(label != IGNORED for label in labels[1 : length + 1]):
                    yield Labeled(tokens[: length + 1], labels[: length + 1])
            continue
        packed += _encode(row.text, tokenizer, ends=not row.continues)
        while len(packed) > length:
            yield Labeled(packed[: length + 1], packed[: length + 1])
            del packed[:length]
    if len(packed) > 1:
        yield Labeled(packed, packed)


def conversation(row: Row, tokenizer: Any) -> list[Labeled]:
    """Tokenize a conversation, and label only the assistant's replies.

    Few templates mark the replies, so a reply is what the template adds to the prompt before it. The result is one
    sequence, unless the template rewrites earlier turns, as those of reasoning models do. Then each reply gets its own.
    """
    if not tokenizer.chat_template and not row.needs_template:
        question, answer = (message["content"] for message in row.messages)
        tokens = _encode(question + answer, tokenizer, ends=True)
        turns = [(tokens, _common_length(_encode(question, tokenizer, ends=False), tokens))]
    else:
        replies = [i for i in range(row.prompt_messages, len(row.messages)) if row.messages[i]["role"] == "assistant"]
        turns = [_turn(row, tokenizer, i) for i in replies]
    result: list[Labeled] = []
    for tokens, start in turns:
        labels = [IGNORED if i < start else token for i, token in enumerate(tokens)]
        if result and tokens[: len(result[-1].tokens)] == result[-1].tokens:
            earlier = result.pop().labels
            labels[: len(earlier)] = earlier
        result.append(Labeled(tokens, labels))
    return result


def _turn(row: Row, tokenizer: Any, index: int) -> tuple[list[int], int]:
    """Return the tokens up to the end of the reply at `index`, and the position at which that reply starts."""

    def encode(*reply: Message) -> list[int]:
        text = render(replace(row, messages=row.messages[:index] + reply), tokenizer, is_prompt=not reply)
        return list(tokenizer.encode(text, add_special_tokens=False, verbose=False))

    prompt = encode()
    tokens = encode(row.messages[index])
    start = _common_length(prompt, tokens)
    if start < len(prompt):
        # Some templates render a prompt differently once it has a reply, so compare with a different reply.
        start = max(start, _common_length(encode({"role": "assistant", "content": "\0"}), tokens))
    return tokens, start


def _common_length(one: list[int], other: list[int]) -> int:
    return next((i for i, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))


def render(row: Row, tokenizer: Any, *, is_prompt: bool = False) -> str:
    """Apply the chat template to the messages of a row."""
    if not tokenizer.chat_template:
        raise SettingError(
            f"{row.place} is a conversation, but the model has no chat template; use an instruction-tuned --model, "
            "or rows with text, or with the strings prompt and completion"
        )
    with explained(f"{row.place}: the model's chat template rejects this row"):
        options = {"tools": row.tools, "add_generation_prompt": is_prompt, "tokenize": False}
        return str(tokenizer.apply_chat_template(list(row.messages), **options))


def _encode(text: str, tokenizer: Any, *, ends: bool) -> list[int]:
    tokens = list(tokenizer.encode(text, verbose=False))
    end = tokenizer.eos_token_id
    return [*tokens, end] if ends and end is not None and tokens[-1:] != [end] else tokens
