"""The Kubernetes Secret with a run's keys (`diloco keys secret`), in the layout that the Helm chart mounts.

    broker.key             the broker's key pair
    RUN.ROLE.NAME.json     the broker's grant for each key
    ROLE.key               the key of each role; its holders may be called ROLE or ROLE-*
    owner.key              the key of the learners in the hub's own release, which may also stop the run
    redis-password

It is one Secret, so that it is created atomically. Learners and the syncer mount only their own key. The broker
mounts all entries, so that it sees the grants that are added or removed later.
"""

from __future__ import annotations

import json
import os
import secrets
import ssl
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ..common.errors import PeerLost, SettingError
from ..common.net.auth_keys import ROLES, new_key

SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_SECONDS = 30.0


def new_secret(name: str, run: str) -> dict[str, Any]:
    """Return the manifest of a Secret with new keys for `run`."""
    with TemporaryDirectory() as folder:
        ring = Path(folder)
        entries = {f"{role}.key": new_key(ring, role=role, run=run, name=role).text() for role in ROLES}
        entries["owner.key"] = new_key(ring, role="learner", run=run, name="owner", may_stop=True).text()
        entries |= {path.name: path.read_text("utf-8") for path in ring.rglob("*") if path.is_file()}
    entries["redis-password"] = secrets.token_hex(32)
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": entries}


def create_in_cluster(secret: dict[str, Any]) -> bool:
    """Create `secret` in this pod's namespace. Returns False, and changes nothing, if it already exists.

    Raises:
        SettingError: This is not a pod, or its service account may not create Secrets.
        PeerLost: The API server did not respond.
    """
    try:
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
        namespace, token = ((SERVICE_ACCOUNT / name).read_text("ascii").strip() for name in ("namespace", "token"))
        context = ssl.create_default_context(cafile=SERVICE_ACCOUNT / "ca.crt")
    except (KeyError, OSError) as error:
        raise SettingError(
            "--create works only in a pod with a service account; omit it, and pipe the output to `kubectl create -f -`"
        ) from error
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    connection = HTTPSConnection(host, port, timeout=TIMEOUT_SECONDS, context=context)
    try:
        connection.request("POST", f"/api/v1/namespaces/{namespace}/secrets", json.dumps(secret), headers)
        response = connection.getresponse()
    except (OSError, HTTPException) as error:
        raise PeerLost(f"the Kubernetes API server at {host}:{port} did not answer: {error}") from error
    finally:
        connection.close()
    if response.status not in (HTTPStatus.CREATED, HTTPStatus.CONFLICT):  # the body could quote the Secret
        kind = PeerLost if response.status >= HTTPStatus.TOO_MANY_REQUESTS else SettingError
        raise kind(
            f"cannot create the Secret {secret['metadata']['name']} in namespace {namespace}: HTTP {response.status} "
            f"{response.reason}; check the service account's permissions and the namespace's quota"
        )
    return response.status == HTTPStatus.CREATED
