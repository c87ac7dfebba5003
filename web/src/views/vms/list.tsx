import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Schema, Vm } from '../../api/types';
import { plural, quoted, sentence } from '../../format';
import { nameOf } from '../../parts/names';
import { allPages } from '../../parts/paging';
import { NodeLink, VM_STATES, VmState } from '../../parts/states';
import { useQuery, useSettled } from '../../state/query';
import { path, setSearch, useSearch } from '../../state/router';
import { can, canAnywhere } from '../../state/session';
import { Button, Card, Empty, Loaded, Menu, Pager, SearchField, Select, Table, Time, type Column } from '../../ui';
import { BULK_PERMISSIONS, vmActions } from './actions';
import { CreateVmButton } from './create';
import { useLoadColumns } from './load';

const PAGE_SIZE = 50;
const TAGS_SHOWN = 2;
const FILTERS = ['search', 'state', 'node', 'pool', 'tag'] as const;

type Filter = Record<(typeof FILTERS)[number], string>;

/** The VMs of the cluster or of one node. The filters are in the address, and the controller applies them. */
export function VmBrowser({ node }: { node?: string }) {
  const search = useSearch();
  const typed = Object.fromEntries(FILTERS.map((name) => [name, search.get(name) ?? ''])) as Filter;
  const filter = { ...typed, search: useSettled(typed.search.trim()), node: node ?? typed.node };
  const [isSorted, setSorted] = useState(false);
  const { query, first, total, onPrevious, onNext } = usePages(filter, isSorted);
  const [selected, setSelected] = useState<string[]>([]);
  // Actions apply only to what the list has.
  const chosen = query.data?.vms.filter((vm) => selected.includes(vm.id)) ?? [];
  const load = useLoadColumns(query.data?.vms);
  const isFiltered = Object.values(typed).some(Boolean);

  return (
    <>
      {chosen.length > 0 ? (
        <Bulk vms={chosen} onClear={() => setSelected([])} />
      ) : (
        <Filters filter={typed} withNodes={!node} total={total} />
      )}
      <Card>
        <Loaded query={query}>
          {({ vms }) => (
            <>
              <Table
                label="Virtual machines"
                rows={vms}
                size={PAGE_SIZE}
                onSort={setSorted}
                rowKey={(vm) => vm.id}
                empty={isFiltered ? <NoMatch /> : <NoVms node={node} />}
                columns={[
                  BULK_PERMISSIONS.some(canAnywhere) && selection(selected, setSelected),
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

/** The controller sorts only by name, so any other order needs all VMs as one page. */
function usePages({ tag, ...filter }: Filter, isSorted: boolean) {
  const key = JSON.stringify([tag, filter, isSorted]);
  const [turned, setTurned] = useState({ key, tokens: [] as string[], total: 0 });
  const tokens = turned.key === key ? turned.tokens : [];
  // The controller refuses a state that it does not know.
  const state = filter.state as Vm['state'];
  const request = { ...filter, state, tags: tag ? [tag] : [], page_size: PAGE_SIZE, page_token: tokens.at(-1) };
  const get = (page = {}): Promise<Schema<'FindVmsReply'>> =>
    ok(api.GET('/vms', { params: { query: { ...request, ...page } } }));
  const getAll = async () => {
    const vms = (await allPages((page_token) => get({ page_token, page_size: 1000 }))).flatMap((it) => it.vms);
    return { vms, total: vms.length, next_page_token: '' };
  };
  const query = useQuery(isSorted ? getAll : get, [request, isSorted], { keep: true });
  // Only the first page has the total.
  const total = tokens.length > 0 ? turned.total : query.loading ? undefined : query.data?.total;
  const turn = (to: string[]) => () => !query.loading && setTurned({ key, tokens: to, total: total ?? 0 });
  const next = query.data?.next_page_token;
  const onPrevious = tokens.length > 0 && turn(tokens.slice(0, -1));
  return { query, first: tokens.length * PAGE_SIZE, total, onPrevious, onNext: !!next && turn([...tokens, next]) };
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
      <SearchField label="Search by name, tag or address" {...bind('search')} />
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

function Bulk({ vms, onClear }: { vms: Vm[]; onClear: () => void }) {
  const actions = vmActions(vms).filter((item) => item !== false);
  return (
    <div class="toolbar" role="group" aria-label="Selected VMs">
      <Button kind="quiet" icon="close" label="Clear the selection" onClick={onClear} />
      <strong>{vms.length} selected</strong>
      {actions.map(({ label, icon, onSelect }) => (
        <Button key={label} icon={icon} onClick={onSelect}>
          {label}
        </Button>
      ))}
    </div>
  );
}

function selection(selected: string[], select: (ids: string[]) => void): Column<Vm> {
  const box = (label: string, ids: string[]) => {
    const checked = ids.every((id) => selected.includes(id));
    const others = selected.filter((id) => !ids.includes(id));
    return (
      <input
        type="checkbox"
        aria-label={label}
        checked={checked}
        onChange={() => select(checked ? others : [...others, ...ids])}
      />
    );
  };
  return {
    title: 'Select',
    kind: 'actions',
    head: (vms) =>
      box(
        'Select all on this page',
        vms.map((vm) => vm.id),
      ),
    cell: (vm) => box(`Select ${nameOf(vm)}`, [vm.id]),
  };
}

function columns(vms: Vm[], withNode: boolean, load: Column<Vm>[]): (Column<Vm> | false)[] {
  return [
    {
      title: 'Name',
      cell: (vm) => (
        <a class="strong" href={path`/vms/${nameOf(vm)}`}>
          {nameOf(vm)}
        </a>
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
    withNode && { title: 'Node', cell: ({ node }) => node && <NodeLink name={node} /> },
    ...load,
    { title: 'Address', cell: ({ addresses: [first] }) => first && <span class="mono">{first}</span> },
    vms.some((vm) => vm.pool) && { title: 'Pool', cell: (vm) => vm.pool },
    { title: 'Tags', cell: (vm) => tagLinks(vm, TAGS_SHOWN) },
    { title: 'Last backup', cell: (vm) => <Time ms={vm.last_backup_ms} /> },
    {
      title: 'Actions',
      kind: 'actions',
      cell: (vm) => <Menu small label={`Actions for ${nameOf(vm)}`} items={vmActions([vm])} />,
    },
  ];
}

export function tagLinks(vm: Vm, most = Infinity) {
  const tags = Object.entries(vm.tags).map(([key, value]) => (value ? `${key}=${value}` : key));
  const links = tags.slice(0, most).map((tag) => (
    <a key={tag} class="tag" href={path`/vms?tag=${tag}`}>
      {tag}
    </a>
  ));
  return tags.length > most ? [...links, <span class="tag">+{tags.length - most}</span>] : links;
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
