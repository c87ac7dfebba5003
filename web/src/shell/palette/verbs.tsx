// Actions on one VM or node: `snapshot web-1`, `maintenance node2`.

import type { Node, Vm } from '../../api/types';
import { nameOf } from '../../parts/names';
import { navigate, path } from '../../state/router';
import { can } from '../../state/session';
import { openDialog, type MenuItem } from '../../ui';
import { nodeActions } from '../../views/nodes/actions';
import { vmActions } from '../../views/vms/actions';
import { Clone } from '../../views/vms/create';
import { begins, type Target } from './match';

/** A shorter term is taken for the start of a name. */
const VERB_LETTERS_MIN = 3;

/** The words for each action, by its label. */
export type Verbs = Record<string, string>;

export const VM_VERBS: Verbs = {
  'Migrate…': 'migrate migration live vmotion move relocate',
  'Checkpoint…': 'checkpoint snapshot take',
  Start: 'start boot power on turn',
  Restore: 'restore resume wake',
  Resume: 'resume unpause',
  'Pause…': 'pause',
  'Save…': 'save suspend hibernate',
  'Shut down…': 'shut down shutdown',
  'Reboot…': 'reboot restart',
  'Reset…': 'reset',
  'Power off…': 'power off turn stop',
  'Back up…': 'back up backup vzdump',
  'Tag…': 'tag label',
  'Set pool…': 'set pool',
  'Clone…': 'clone copy',
  'Delete…': 'delete remove destroy',
  'Console of': 'console serial terminal connect vmrc',
  'Checkpoints of': 'checkpoint snapshot revert rollback',
  'Hardware of': 'hardware edit settings hot add hotplug evc ballooning storage vmotion',
  'Placement of': 'placement affinity drs rule owner',
  'Protection of': 'protection replica quarantine',
};

/** These open no dialog, so Enter must not apply them to a VM that the user has not named. */
const AT_ONCE = ['Start', 'Restore', 'Resume'];

export const NODE_VERBS: Verbs = {
  'Drain…': 'drain enter maintenance mode pause evacuate',
  'Resume…': 'resume exit maintenance mode',
};

export interface Sentence {
  /** The labels of the actions that the text names. */
  labels: string[];
  /** The remaining terms, which choose the VM or node. */
  rest: string[];
}

/** Splits a search into the actions that its first terms name, and the rest. */
export function readSentence(verbs: Verbs, terms: string[]): Sentence {
  if ((terms[0]?.length ?? 0) < VERB_LETTERS_MIN) return { labels: [], rest: terms };
  for (let length = terms.length; length > 0; length--) {
    const leading = terms.slice(0, length);
    const named = Object.entries(verbs).filter(([, words]) => leading.every((term) => begins(words, term)));
    if (named.length === 0) continue;
    const rest = terms.slice(length);
    const labels = named.map(([label]) => label);
    return { labels: rest.length > 0 ? labels : labels.filter((it) => !AT_ONCE.includes(it)), rest };
  }
  return { labels: [], rest: terms };
}

function targets(items: (MenuItem | false)[], labels: string[], name: string): Target[] {
  return items
    .filter((item) => item !== false)
    .filter((item) => labels.includes(item.label))
    .map(({ label, icon = 'arrow', onSelect }) => ({
      label: label.replace(/…?$/, (dots) => ` ${name}${dots}`),
      icon,
      note: 'Action',
      run: onSelect,
    }));
}

export function vmTargets(vm: Vm, labels: string[]): Target[] {
  const tab = (title: string): MenuItem => ({
    label: `${title} of`,
    icon: 'vm',
    onSelect: () => navigate(path`/vms/${nameOf(vm)}/${title.toLowerCase()}`),
  });
  const items: (MenuItem | false)[] = [
    ...vmActions([vm]),
    can('vm.create', vm.pool) && { label: 'Clone…', icon: 'copy', onSelect: () => openDialog(<Clone vm={vm} />) },
    can('vm.console', vm.pool) && tab('Console'),
    ...['Checkpoints', 'Hardware', 'Placement', 'Protection'].map(tab),
  ];
  return targets(items, labels, nameOf(vm));
}

export function nodeTargets(node: Node, labels: string[]): Target[] {
  return targets(nodeActions(node), labels, node.name);
}
