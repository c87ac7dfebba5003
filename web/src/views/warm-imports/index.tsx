// The imports whose disks are copied while their sources run.

import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import { count, plural } from '../../format';
import { useTasks } from '../../parts/tasks';
import { compareNames, matchesAll } from '../../search';
import { useQuery } from '../../state/query';
import { setSearch, useSearch } from '../../state/router';
import { Button, Card, Empty, Loaded, Page, SearchField, Select, Table } from '../../ui';
import { Buttons, rowMenu } from '../shared/actions';
import { checkboxes } from '../shared/selection';
import { tagsOf } from '../vms/tags';
import { warmActions } from './actions';
import { columns } from './columns';
import { nameOf, type WarmImport } from './cutovers';

/** One page has them all, so that one checkbox selects a whole wave. */
const PAGE_ROWS = 256;

export default function WarmImports() {
  const query = useQuery(() => ok(api.GET('/warm-imports')));
  return (
    <Page
      title="Warm imports"
      parent={{ label: 'Virtual machines', href: '/vms' }}
      description="Each copy waits until you shut its source down and cut over, which creates the VM."
    >
      <Loaded query={query}>{({ imports }) => (imports.length > 0 ? <List imports={imports} /> : <None />)}</Loaded>
    </Page>
  );
}

function List({ imports }: { imports: WarmImport[] }) {
  const search = useSearch();
  const [text, tag] = [search.get('search') ?? '', search.get('tag') ?? ''];
  // By task, so that a new copy with the same name is not selected.
  const [selected, setSelected] = useState(new Set<number>());
  const hasProgress = imports.some((it) => it.state !== 'ready');
  const tasks = useTasks(['outcome=running'], hasProgress).data ?? [];
  const tags = new Set([...imports.flatMap(tagsOf), tag].filter(Boolean).sort(compareNames));
  const shown = imports.filter((it) => matchesAll(text, it.name) && (!tag || tagsOf(it).includes(tag)));
  const chosen = shown.filter((it) => selected.has(it.task));
  return (
    <>
      {chosen.length > 0 ? (
        <div class="toolbar" role="group" aria-label="Selected imports">
          <Button kind="quiet" icon="close" label="Clear the selection" onClick={() => setSelected(new Set())} />
          <strong>{count(chosen.length)} selected</strong>
          <Buttons small items={warmActions(chosen)} />
        </div>
      ) : (
        <div class="toolbar">
          <SearchField label="Search names" value={text} onChange={(value) => setSearch({ search: value })} />
          <Select
            label="Tag"
            options={[['', 'Any tag'], ...tags]}
            value={tag}
            onChange={(value) => setSearch({ tag: value })}
          />
          <span class="muted push" role="status">
            {plural(shown.length, 'warm import')}
          </span>
        </div>
      )}
      <Card>
        <Table
          label="Warm imports"
          rows={shown}
          size={PAGE_ROWS}
          rowKey={(it) => it.task}
          empty={<Empty icon="search" title="No warm import matches" />}
          columns={[
            checkboxes(selected, setSelected, (it: WarmImport) => it.task, nameOf),
            ...columns(tasks),
            rowMenu(nameOf, (it: WarmImport) => warmActions([it])),
          ]}
        />
      </Card>
    </>
  );
}

function None() {
  return (
    <Card>
      <Empty icon="clock" title="No warm imports" action={<a href="/vms">Go to the VMs</a>}>
        Import VMs from another product, and choose to copy their disks while the source runs.
      </Empty>
    </Card>
  );
}
