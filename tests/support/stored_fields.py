"""Lists the fields of every record that a run stores."""

from __future__ import annotations

from collections.abc import Iterator

from decoupled_diloco.common.run.evaluation import EvaluationRow
from decoupled_diloco.common.run.folder import Manifest, Setup
from decoupled_diloco.launcher.command import SavedCommand
from decoupled_diloco.syncer.protocol.bookkeeping import EntryState
from decoupled_diloco.syncer.status.tracker import SavedStatus
from decoupled_diloco.syncer.storage import log
from decoupled_diloco.syncer.storage.catalog import BestRecord, CheckpointState, VersionZeroState
from decoupled_diloco.syncer.storage.lease import LeaseRecord
from msgspec import inspect

DOCUMENTS = {
    "best": BestRecord,
    "checkpoint": CheckpointState,
    "command": SavedCommand,
    "entry": EntryState,
    "entry_header": log.EntryHeader,
    "evaluations": EvaluationRow,
    "lease": LeaseRecord,
    "manifest": Manifest,
    "settings": Setup,
    "status": SavedStatus,
    "version_zero": VersionZeroState,
}


def records_in(kind: object, path: str) -> Iterator[tuple[str, tuple[inspect.Field, ...]]]:
    assert not isinstance(kind, inspect.NamedTupleType), f"{path} would be stored as a list"
    match kind:
        case inspect.StructType(fields=fields) | inspect.DataclassType(fields=fields):
            yield path, fields
            for field in fields:
                yield from records_in(field.type, f"{path}.{field.encode_name}")
        case inspect.UnionType(types=parts) | inspect.TupleType(item_types=parts):
            for part in parts:
                yield from records_in(part, path)
        case inspect.CollectionType(item_type=item) | inspect.DictType(value_type=item):
            yield from records_in(item, path)


def current_records() -> dict[str, tuple[inspect.Field, ...]]:
    return dict(each for name, kind in DOCUMENTS.items() for each in records_in(inspect.type_info(kind), name))


def spelled(field: inspect.Field, path: str) -> str:
    """Return a field's name and its numeric default. A setting's default may change, because runs store every one."""
    has_fixed_default = isinstance(field.default, int | float) and not path.startswith("settings.")
    return f"{field.encode_name}={field.default}" if has_fixed_default else field.encode_name
