"""The VMs of a cluster as an inventory."""

import ipaddress
import re
from typing import Any

from ansible.errors import AnsibleParserError
from ansible.plugins.inventory import BaseInventoryPlugin, Constructable
from ansible.utils.unsafe_proxy import wrap_var

from ..module_utils.api import Api, ApiError, Json

DOCUMENTATION = """
name: vms
short_description: The VMs of a Bellwether cluster
description:
  - The file's name must end in C(bellwether.yml) or C(bellwether.yaml).
  - The groups are C(tag_KEY), C(tag_KEY_VALUE), C(node_NAME), C(pool_NAME) and C(state_STATE).
  - The options C(servers), C(token) and C(ca_file) can be templates.
extends_documentation_fragment: [bellwether.cluster.connection, constructed]
options:
  plugin:
    description: The name of this plugin.
    required: true
    choices: [bellwether.cluster.vms]
"""

EXAMPLES = """
plugin: bellwether.cluster.vms
servers: [https://n1:7443, https://n2:7443]
token: "{{ lookup('file', '~/.bellwether-token') }}"
"""

CONNECTION = ("servers", "token", "ca_file")
FIELDS = ("id", "state", "node", "pool", "tags", "description", "addresses")


def is_remote(address: str) -> bool:
    """A guest reports its own addresses, and must not direct Ansible to the machine that it runs on."""
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return False
    parsed = getattr(parsed, "ipv4_mapped", None) or parsed
    return not (
        parsed.is_loopback
        or parsed.is_link_local
        or parsed.is_unspecified
        or "%" in address
    )


# Ansible's classes have no type hints.
class InventoryModule(BaseInventoryPlugin, Constructable):  # type: ignore[misc]
    NAME = "bellwether.cluster.vms"

    def verify_file(self, path: str) -> bool:
        return bool(super().verify_file(path)) and path.endswith(
            ("bellwether.yml", "bellwether.yaml")
        )

    def parse(self, inventory: Any, loader: Any, path: str, cache: bool = True) -> None:
        super().parse(inventory, loader, path, cache)
        config = dict(self._read_config_data(path))
        # The options' types would split a template at its commas, or take it for a relative path.
        self.templar.available_variables = self._vars
        for key in CONNECTION:
            if key in config:
                config[key] = self.templar.template(config[key])
        self.set_options(direct=config, var_options=self._vars)
        try:
            vms = Api(*map(self.get_option, CONNECTION)).pages("/vms", "vms")
        except ApiError as error:
            raise AnsibleParserError(str(error)) from error
        for vm in vms:
            self.add(vm)

    def add(self, vm: Json) -> None:
        # These names have a meaning to Ansible, and the user of a pool could choose them.
        name = (
            vm["id"]
            if vm["spec"]["name"] in ("localhost", "all", "ungrouped")
            else vm["spec"]["name"]
        )
        self.inventory.add_host(name)
        # Marked as unsafe, so that a description is never taken for a template.
        variables = {f"bellwether_{key}": wrap_var(vm[key]) for key in FIELDS}
        if address := next(filter(is_remote, vm["addresses"]), None):
            variables["ansible_host"] = address
        for key, value in variables.items():
            self.inventory.set_variable(name, key, value)
        groups = [f"{key}_{vm[key]}" for key in ("node", "pool", "state") if vm[key]]
        groups += [f"tag_{key}" for key in vm["tags"]]
        groups += [f"tag_{key}_{value}" for key, value in vm["tags"].items() if value]
        for group in groups:
            self.inventory.add_host(
                name, self.inventory.add_group(re.sub(r"\W", "_", group))
            )
        strict = self.get_option("strict")
        self._set_composite_vars(self.get_option("compose"), variables, name, strict)
        self._add_host_to_composed_groups(
            self.get_option("groups"), variables, name, strict
        )
        self._add_host_to_keyed_groups(
            self.get_option("keyed_groups"), variables, name, strict
        )
