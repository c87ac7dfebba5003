requires_ansible: ">=2.14.0"
action_groups:
  all: [backup, checkpoint, node, power, vm]
