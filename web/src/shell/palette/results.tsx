// Finds and lists the palette's results. The first load leaves this out.

import { useEffect, useLayoutEffect } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Vm } from '../../api/types';
import { nameOf } from '../../parts/names';
import { matchesAll, termsOf } from '../../search';
import { useQuery, useSettled } from '../../state/query';
import { navigate, path } from '../../state/router';
import { can, canAnywhere } from '../../state/session';
import { Icon } from '../../ui';
import { searchFor } from '../../views/vms/find';
import { matches, ranked, type Target } from './match';
import { isVisible, KINDS, objectsOf, taskOf } from './objects';
import { NODE_VERBS, nodeTargets, readSentence, VM_VERBS, vmTargets } from './verbs';
import { actions, views } from './views';

const SHOWN_PER_KIND = 6;
/** More than are shown, because an action may not apply to the first ones. */
const VMS_FETCHED = 30;

function useVms(search: string | false, state?: Vm['state']) {
  const query = { ...searchFor(search || ''), state, page_size: VMS_FETCHED };
  const load = () => ok(api.GET('/vms', { params: { query } }));
  const { data, loading } = useQuery(search !== false && canAnywhere('vm.view') && load, [query], { live: false });
  return { vms: data?.vms ?? [], loading };
}

/** Each kind arrives by itself, so a storage that hangs delays no other. */
function useObjects(text: string): Target[] {
  return KINDS.flatMap((kind) => {
    const all = useQuery(!!text && isVisible(kind) && (() => objectsOf(kind)), [], { live: false }).data ?? [];
    const found = all.filter((it) => matches(it, termsOf(text)));
    return ranked(found, text).slice(0, SHOWN_PER_KIND);
  });
}

function useNodeActions(terms: string[]): Target[] {
  const { labels, rest } = readSentence(NODE_VERBS, terms);
  const load = labels.length > 0 && can('cluster.view') && (() => ok(api.GET('/nodes')));
  const nodes = useQuery(load, [], { live: false }).data?.nodes ?? [];
  return nodes.filter((it) => matchesAll(rest.join(' '), it.name)).flatMap((it) => nodeTargets(it, labels));
}

function useTargets(text: string): { targets: Target[]; loading: boolean } {
  const settled = useSettled(text);
  const terms = termsOf(text);
  const { labels, rest } = readSentence(VM_VERBS, termsOf(settled));
  const named = useVms(settled || false);
  const subjects = useVms(
    labels.length > 0 && rest.join(' '),
    rest.length === 0 && labels[0] === 'Migrate…' ? 'running' : undefined,
  );
  const vms = named.vms.map((vm): Target => ({
    label: nameOf(vm),
    icon: 'vm',
    note: `VM, ${vm.state}`,
    run: () => navigate(path`/vms/${nameOf(vm)}`),
  }));
  const isExact = (vm: Vm) => Number(nameOf(vm).toLowerCase() === rest.join(' '));
  const vmActions = subjects.vms.toSorted((a, b) => isExact(b) - isExact(a)).flatMap((vm) => vmTargets(vm, labels));
  const isCurrent = settled === text;
  const all = [
    ...views().filter((it) => matches(it, terms)),
    ...(isCurrent ? [...ranked(vms, text).slice(0, SHOWN_PER_KIND), ...vmActions.slice(0, SHOWN_PER_KIND)] : []),
    ...useNodeActions(terms).slice(0, SHOWN_PER_KIND),
    ...actions().filter((it) => matches(it, terms)),
    ...useObjects(text),
    ...taskOf(text),
  ];
  return { targets: ranked(all, text), loading: !isCurrent || named.loading || subjects.loading };
}

interface Props {
  text: string;
  /** How many times the user has gone down, less up. */
  position: number;
  /** The user has pressed Enter, perhaps before the results have arrived. */
  isSubmitted: boolean;
  onChoose: (target: Target | undefined) => void;
  onActive: (id: string | undefined) => void;
}

export function Results({ text, position, isSubmitted, onChoose, onActive }: Props) {
  const { targets, loading } = useTargets(text);
  const active = ((position % targets.length) + targets.length) % targets.length;
  const id = targets.length > 0 ? `target-${active}` : undefined;
  useLayoutEffect(() => {
    onActive(id);
    if (id) document.getElementById(id)?.scrollIntoView({ block: 'nearest' });
  }, [id]);
  useEffect(() => {
    if (isSubmitted && !loading) onChoose(targets[active]);
  }, [isSubmitted, loading]);
  return (
    <>
      <ul id="targets" role="listbox" aria-label="Results" aria-busy={loading} hidden={targets.length === 0}>
        {targets.map((target, index) => (
          <li
            key={index}
            id={`target-${index}`}
            role="option"
            aria-selected={index === active}
            onClick={() => onChoose(target)}
          >
            <Icon name={target.icon} />
            <span>{target.label}</span>
            <small class="push">{target.note}</small>
          </li>
        ))}
      </ul>
      {targets.length === 0 && <p class="muted">{loading ? 'Searching…' : 'Nothing matches.'}</p>}
    </>
  );
}
