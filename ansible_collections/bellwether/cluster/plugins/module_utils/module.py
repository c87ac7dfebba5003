"""What all modules share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from ansible.module_utils.basic import AnsibleModule

from .api import Api, ApiError, Json, patiently

CONNECTION = {
    "servers": {"type": "list", "elements": "str"},
    "token": {"type": "str", "no_log": True},
    "ca_file": {"type": "path"},
}


@dataclass
class Run:
    api: Api
    options: Json
    is_check: bool
    result: Json = field(default_factory=lambda: {"changed": False})

    def changes(self, before: Json, after: Json) -> bool:
        """Records a difference, and says whether to make the change."""
        if before != after and not self.result["changed"]:
            self.result.update(changed=True, diff={"before": before, "after": after})
        return before != after and not self.is_check

    def define(self, request: Json) -> None:
        """Has the cluster make a VM match a definition."""
        plan = self.api.send("POST", "/definitions/plan", request)
        if plan["problem"]:
            raise ApiError("failed_precondition", plan["problem"])
        # Release 0.3 lacks this field. A real run gets the error from the apply.
        if self.is_check and plan.get("obstacle"):
            raise ApiError("failed_precondition", plan["obstacle"])
        if self.result.setdefault("changes", plan["changes"]):
            self.result.update(
                changed=True, diff={"prepared": "\n".join(self.result["changes"])}
            )
            if not self.is_check:
                plan = self.api.send("POST", "/definitions/apply", request)
        # The cluster returns these if the task gives them. In a check they hold the old secrets, which Ansible
        # does not know to mask.
        if plan["current"]:
            for key in ["oem_strings", "values", "monitor"]:
                plan["current"].pop(key, None)
        self.result.update(
            id=plan["id"],
            addresses=plan["addresses"],
            vm=plan["current"],
            notes=plan["notes"],
        )


def main(arguments: Json, work: Callable[[Run], None]) -> None:
    """Runs a module. `work` is repeated after a change of leader, so it must compare before it changes."""
    module = AnsibleModule({**CONNECTION, **arguments}, supports_check_mode=True)
    try:
        api = Api(**{key: module.params[key] for key in CONNECTION})
        run = Run(
            api, {key: module.params[key] for key in arguments}, module.check_mode
        )
        patiently(lambda: work(run))
    except ApiError as error:
        module.fail_json(msg=str(error), code=error.code)
    else:
        for note in run.result.pop("notes", []):
            module.warn(note)
        module.exit_json(**run.result)
