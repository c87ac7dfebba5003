import type { ComponentChildren } from 'preact';
import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Schema, Vm } from '../../api/types';
import { count, plural, quoted, sentence } from '../../format';
import { nameOf } from '../../parts/names';
import { allPages } from '../../parts/paging';
import { NodeLink, VM_STATES, VmState } from '../../parts/states';
import { useQuery, useSettled } from '../../state/query';
import { path, setSearch, useSearch } from '../../state/router';
import { can, canAnywhere } from '../../state/session';
import { act } from '../../state/toasts';
import { Button, Card, Empty, Loaded, Menu, Pager, SearchField, Select, Table, Time, type Column } from '../../ui';
import { checkboxes } from '../shared/selection';
import { BULK_PERMISSIONS, vmActions } from './actions';
import { CreateVmButton } from './create';
import { searchFor } from './find';
import { useLoadColumns } from './load';
import { tagLinks, tagsOf } from './tags';

const PAGE_SIZE = 50;
const TAG_LINES = 2;
/** The actions that a selection offers in a menu instead of as buttons. */
const RARE = ['Pause…', 'Save…', 'Reboot…', 'Reset…', 'Power off…', 'Discard state…'];
const FILTERS = ['search', 'state', 'node', 'pool', 'tag'] as const;

type Filter = Record<(typeof FILTERS)[number], string>;

/** The VMs of the cluster or of one node. The filters are in the address, and the controller applies them. */
export function VmBrowser({ node }: { node?: string }) {
  const search = useSearch();
  const typed = Object.fromEntries(FILTERS.map((name) => [name, search.get(name) ?? ''])) as Filter;
  const filter = { ...typed, search: useSettled(typed.search.trim()), node: node ?? typed.node };
  const [isSorted, setSorted] = useState(false);
  const [selected, setSelected] = useState({ ids: new Set<string>(), spansPages: false });
  const { query, first, total, getAll, onPrevious, onNext } = usePages(filter, isSorted || selected.spansPages);
  const select = (ids: Set<string>) => setSelected({ ids, spansPages: selected.spansPages && ids.size > 0 });
  const selectAll = async () =>
    setSelected({ ids: new Set((await getAll()).vms.map((vm) => vm.id)), spansPages: true });
  // Actions apply only to what the list has.
  const chosen = query.data?.vms.filter((vm) => selected.ids.has(vm.id)) ?? [];
  const load = useLoadColumns(query.data?.vms);
  const isFiltered = Object.values(typed).some(Boolean);

  return (
    <>
      {chosen.length > 0 ? (
        <Selection vms={chosen} total={total} onClear={() => select(new Set())} onAll={() => act(selectAll)} />
      ) : (
        <Filters filter={typed} withNodes={!node} total={total} />
      )}
      <Card>
        <Loaded query={query}>
          {({ vms }) => (
            <>
              <Table
                label="Virtual machines"
                look="vm-list"
                rows={vms}
                size={PAGE_SIZE}
                onSort={setSorted}
                rowKey={(vm) => vm.id}
                empty={isFiltered ? <NoMatch /> : <NoVms node={node} />}
                columns={[
                  BULK_PERMISSIONS.some(canAnywhere) && checkboxes(selected.ids, select, (vm: Vm) => vm.id, nameOf),
                  ...columns(vms, !node && vms.some((vm) => vm.node), load),
                ]}
              />
              <Pager {...{ first, total, onPrevious, onNext }} shown={vms.length} />
            </>
          )}
        </Loaded>
      </Card>
    </>
  );
}

/** The controller sorts only by name, so any other order needs all VMs as one page. So does a selection of all. */
function usePages({ tag, ...filter }: Filter, needsAll: boolean) {
  const key = JSON.stringify([tag, filter, needsAll]);
  const [turned, setTurned] = useState({ key, tokens: [] as string[], total: 0 });
  const tokens = turned.key === key ? turned.tokens : [];
  // The controller refuses a state that it does not know.
  const state = filter.state as Vm['state'];
  const request = {
    ...filter,
    ...searchFor(filter.search),
    state,
    tags: tag ? [tag] : [],
    page_size: PAGE_SIZE,
    page_token: tokens.at(-1),
  };
  const get = (page = {}): Promise<Schema<'FindVmsReply'>> =>
    ok(api.GET('/vms', { params: { query: { ...request, ...page } } }));
  const getAll = async () => {
    const vms = (await allPages((page_token) => get({ page_token, page_size: 1000 }))).flatMap((it) => it.vms);
    return { vms, total: vms.length, next_page_token: '' };
  };
  const query = useQuery(needsAll ? getAll : get, [request, needsAll], { keep: true });
  // Only the first page has the total.
  const total = tokens.length > 0 ? turned.total : query.loading ? undefined : query.data?.total;
  const turn = (to: string[]) => () => !query.loading && setTurned({ key, tokens: to, total: total ?? 0 });
  const next = query.data?.next_page_token;
  const onPrevious = tokens.length > 0 && turn(tokens.slice(0, -1));
  return {
    query,
    first: tokens.length * PAGE_SIZE,
    total,
    getAll,
    onPrevious,
    onNext: !!next && turn([...tokens, next]),
  };
}

function Filters({ filter, withNodes, total }: { filter: Filter; withNodes: boolean; total: number | undefined }) {
  const loadNodes = withNodes && can('cluster.view') && (() => ok(api.GET('/nodes')));
  const nodes = useQuery(loadNodes, [], { live: false }).data?.nodes.map((it) => it.name) ?? [];
  const pools = useQuery(() => ok(api.GET('/pools')), [], { live: false }).data?.pools.map((it) => it.name) ?? [];
  const bind = (name: keyof Filter) => ({
    value: filter[name],
    onChange: (value: string) => setSearch({ [name]: value }),
  });
  return (
    <div class="toolbar">
      <SearchField label="Search names, addresses, tag:KEY" {...bind('search')} />
      <Select
        label="State"
        options={[['', 'Any state'], ...VM_STATES.map((it) => [it, sentence(it)] as const)]}
        {...bind('state')}
      />
      {nodes.length > 0 && <Select label="Node" options={[['', 'Any node'], ...nodes]} {...bind('node')} />}
      {pools.length > 0 && <Select label="Pool" options={[['', 'Any pool'], ...pools]} {...bind('pool')} />}
      {filter.tag && (
        <Button icon="close" onClick={() => setSearch({ tag: '' })}>
          Tag {filter.tag}
        </Button>
      )}
      <span class="muted push" role="status">
        {total !== undefined && plural(total, 'VM')}
      </span>
    </div>
  );
}

interface SelectionProps {
  vms: Vm[];
  /** How many VMs match the filters; undefined while the list loads. */
  total: number | undefined;
  onClear: () => void;
  onAll: () => void;
}

function Selection({ vms, total, onClear, onAll }: SelectionProps) {
  // While the list loads, it has only a part of the selection.
  const actions = total === undefined ? [] : vmActions(vms).filter((item) => item !== false);
  return (
    <div class="toolbar" role="group" aria-label="Selected VMs">
      <Button kind="quiet" icon="close" label="Clear the selection" onClick={onClear} />
      <strong>{count(vms.length)} selected</strong>
      {total !== undefined && total > vms.length && (
        <Button kind="quiet" small onClick={onAll}>
          Select all {count(total)}
        </Button>
      )}
      {actions
        .filter(({ label }) => !RARE.includes(label))
        .map(({ label, icon, onSelect }) => (
          <Button key={label} small icon={icon} onClick={onSelect}>
            {label}
          </Button>
        ))}
      <Menu small label="More actions" items={actions.filter(({ label }) => RARE.includes(label))}>
        More
      </Menu>
    </div>
  );
}

function columns(vms: Vm[], withNode: boolean, load: Column<Vm>[]): (Column<Vm> | false)[] {
  return [
    {
      title: 'Name',
      cell: (vm) => (
        <span class="clipped">
          <a class="strong" href={path`/vms/${nameOf(vm)}`} title={nameOf(vm)}>
            {nameOf(vm)}
          </a>
          {vm.addresses.length > 0 && (
            <small class="mono" title={vm.addresses.join('\n')}>
              {vm.addresses[0]}
            </small>
          )}
        </span>
      ),
    },
    {
      title: 'State',
      cell: (vm) => (
        <span title={quoted(vm.pending || vm.reason)}>
          <VmState state={vm.state} />
        </span>
      ),
    },
    withNode && { title: 'Node', cell: ({ node }) => node && clipped(node, <NodeLink name={node} />) },
    ...load,
    vms.some((vm) => vm.pool) && { title: 'Pool', cell: ({ pool }) => pool && clipped(pool, <span>{pool}</span>) },
    { title: 'Tags', cell: tagCell },
    { title: 'Last backup', cell: (vm) => <Time ms={vm.last_backup_ms} /> },
    {
      title: 'Actions',
      kind: 'actions',
      cell: (vm) => <Menu small label={`Actions for ${nameOf(vm)}`} items={vmActions([vm])} />,
    },
  ];
}

/** Each element is a line that is cut short if the list has no space for it. */
function clipped(title: string, elements: ComponentChildren) {
  return (
    <span class="clipped" title={title}>
      {elements}
    </span>
  );
}

function tagCell(vm: Vm) {
  const tags = tagsOf(vm);
  if (tags.length === 0) return null;
  // The number of the remaining tags takes a line too.
  const shown = tags.length > TAG_LINES ? TAG_LINES - 1 : TAG_LINES;
  return clipped(tags.join('\n'), tagLinks(vm, shown));
}

function NoMatch() {
  const clear = () => setSearch(Object.fromEntries(FILTERS.map((name) => [name, ''])));
  return <Empty icon="search" title="No VM matches" action={<Button onClick={clear}>Clear the filters</Button>} />;
}

function NoVms({ node }: { node?: string }) {
  if (node) return <Empty icon="vm" title={`No VMs on ${node}`} />;
  return (
    <Empty icon="vm" title="No VMs yet" action={<CreateVmButton label="Create the first VM" />}>
      A VM is created from an image, and restarts on another node if its own fails.
    </Empty>
  );
}
