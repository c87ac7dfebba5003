"""The options that all plugins share."""


class ModuleDocFragment:
    DOCUMENTATION = """
options:
  servers:
    description: The controllers, such as C(https://n1:7443). By default C(BELLWETHER_SERVERS), separated by commas.
    type: list
    elements: str
  token:
    description: An API token from C(bell token create). By default C(BELLWETHER_TOKEN).
    type: str
  ca_file:
    description: The cluster's CA certificate. By default C(BELLWETHER_CA_FILE), or else the system's CAs.
    type: path
"""
