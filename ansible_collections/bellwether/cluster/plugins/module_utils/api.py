"""The client of the REST API."""

from __future__ import annotations

import codecs
import json
import os
import ssl
import time
from collections.abc import Callable
from http.client import HTTPException
from pathlib import Path
from typing import Any, TypeVar
from urllib.error import HTTPError
from urllib.parse import quote, urlencode
from urllib.request import Request, urlopen

Json = dict[str, Any]
T = TypeVar("T")

ATTEMPTS_MAX = 60
# After this the request is repeated, which finds longer work still under way.
TIMEOUT_S = 300
READ_TIMEOUT_S = 30
TRANSIENT = {"no_quorum", "unavailable", "outcome_unknown", "rate_limited", "aborted"}


class ApiError(Exception):
    def __init__(self, code: str, message: str, remedy: str = "") -> None:
        super().__init__(f"{message}; {remedy}" if remedy else message)
        self.code = code


def path(*parts: str) -> str:
    return "".join("/" + quote(part, safe="") for part in parts)


def patiently(work: Callable[[], T]) -> T:
    """Repeats work through a change of leader. It must be safe to repeat."""
    for _ in range(ATTEMPTS_MAX - 1):
        try:
            return work()
        except ApiError as error:
            if error.code not in TRANSIENT:
                raise
        time.sleep(1)
    return work()


def trusting(ca_file: str) -> ssl.SSLContext:
    if not ca_file:
        return ssl.create_default_context()
    try:
        data = Path(ca_file).read_bytes()
        is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(
            cadata="\n".join(
                data.decode("utf-16" if is_wide else "utf-8-sig").splitlines()
            )
        )
    except (OSError, TypeError, ValueError) as error:
        raise ApiError(
            "invalid_argument",
            f"cannot use {ca_file}: {error}",
            "give the cluster's ca.pem",
        ) from error
    return context


class Api:
    def __init__(
        self, servers: list[str] | None, token: str | None, ca_file: str | None
    ) -> None:
        servers = servers or os.environ.get("BELLWETHER_SERVERS", "").split(",")
        self.servers = [it.strip().rstrip("/") for it in servers]
        self.token = (token or os.environ.get("BELLWETHER_TOKEN", "")).strip()
        if not all(it.startswith("https://") for it in self.servers):
            raise ApiError(
                "invalid_argument",
                "set `servers` or BELLWETHER_SERVERS to URLs such as https://10.0.0.1:7443",
            )
        if not (self.token and self.token.isascii() and self.token.isprintable()):
            raise ApiError(
                "invalid_argument",
                "set `token` or BELLWETHER_TOKEN to the output of `bell token create`",
            )
        self.context = trusting(ca_file or os.environ.get("BELLWETHER_CA_FILE", ""))

    def send(self, method: str, route: str, body: Json | None = None) -> Json:
        """Makes one attempt. After a transient failure, the next goes to another controller."""
        try:
            return self._send_to(self.servers[0], method, route, body)
        except ApiError as error:
            if error.code in TRANSIENT:
                self.servers.append(self.servers.pop(0))
            raise

    def _send_to(self, server: str, method: str, route: str, body: Json | None) -> Json:
        data = None if body is None else json.dumps(body).encode()
        request = Request(
            f"{server}/api/v1{route}",
            data,
            {"Content-Type": "application/json"},
            method=method,
        )
        request.add_unredirected_header("Authorization", f"Bearer {self.token}")
        timeout = READ_TIMEOUT_S if method == "GET" else TIMEOUT_S
        try:
            try:
                with urlopen(
                    request, timeout=timeout, context=self.context
                ) as response:
                    return dict(json.load(response))
            except HTTPError as refusal:
                found = json.load(refusal)["error"]
                raise ApiError(
                    found["code"], found["message"], found["remedy"]
                ) from None
        except (OSError, HTTPException, ValueError, KeyError) as error:
            message = f"cannot use {server}: {error}"
            if isinstance(getattr(error, "reason", None), ssl.SSLCertVerificationError):
                raise ApiError(
                    "untrusted", message, "set `ca_file` to the cluster's ca.pem"
                ) from error
            raise ApiError(
                "unavailable",
                message,
                "check `servers`, and list every controller there",
            ) from error

    def get(self, route: str) -> Json:
        return patiently(lambda: self.send("GET", route))

    def pages(self, route: str, key: str, **query: str) -> list[Json]:
        found: list[Json] = []
        while True:
            page = self.get(f"{route}?{urlencode(query)}")
            found += page[key]
            query["page_token"] = page.get("next_page_token", "")
            if not query["page_token"]:
                return found

    def wait(self, task: int) -> str:
        """Waits for a task, if the number is not 0, and returns its error."""
        while task:
            now = self.get(f"/tasks/{task}")
            if now["outcome"] != "running":
                return str(now["error"])
            time.sleep(0.5)
        return ""

    def finish(self, reply: Json) -> None:
        if error := self.wait(reply["task"]):
            raise ApiError(
                "task_failed", error, f"see `bell task show {reply['task']}`"
            )

    def idle_vm(self, name: str) -> Json:
        """A VM, after the tasks that an interrupted attempt may have left running."""
        route = path("vms", self.get(path("vms", name))["id"])
        for task in self.pages("/tasks", "tasks"):
            if path("vms", task["vm_id"]) == route:
                self.wait(task["id"])
        return self.get(route)
