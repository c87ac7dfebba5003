import type { Task } from '../../api/types';
import { sentence } from '../../format';
import { OPERATIONS, taskOutcome, taskTitle } from '../../parts/names';
import { TaskTable, useTasks } from '../../parts/tasks';
import { matchesAll } from '../../search';
import { setSearch, usePath, useSearch } from '../../state/router';
import { Card, Loaded, NotFound, Page, SearchField, Select } from '../../ui';
import { TaskPage } from './detail';

const named = (values: string[]) => values.map((value) => [value, sentence(value)] as const);

const FILTERS = [
  {
    field: 'kind',
    label: 'Kind',
    options: named(['failover', 'migrate', 'start', 'stop', 'shutdown', 'save', 'restore', 'checkpoint', 'delete']),
  },
  { field: 'operation', label: 'Operation', options: Object.entries(OPERATIONS) },
  {
    field: 'outcome',
    label: 'Outcome',
    options: named(['running', 'waiting', 'done', 'warning', 'failed', 'cancelled']),
  },
];

/** The API has no outcomes of their own for these. */
const API_FILTERS: Record<string, string> = {
  'outcome=waiting': 'outcome=running',
  'outcome=cancelled': 'outcome=failed',
  'outcome=warning': 'outcome=done',
};

export default function Tasks() {
  const [, id] = usePath();
  if (id === undefined) return <TaskList />;
  return /^\d+$/.test(id) ? <TaskPage key={id} id={Number(id)} /> : <NotFound />;
}

function TaskList() {
  const search = useSearch();
  const text = search.get('search') ?? '';
  const outcome = search.get('outcome');
  const filter = FILTERS.flatMap(({ field }) => (search.get(field) ? `${field}=${search.get(field)}` : []));
  const query = useTasks(filter.map((it) => API_FILTERS[it] ?? it));
  const matches = (task: Task) => (!outcome || taskOutcome(task) === outcome) && matchesAll(text, taskTitle(task));
  return (
    <Page title="Tasks" description="Open a task to see its timeline.">
      <div class="toolbar">
        <SearchField label="Search tasks" value={text} onChange={(value) => setSearch({ search: value })} />
        {FILTERS.map(({ field, label, options }) => (
          <Select
            key={field}
            label={label}
            options={[['', `Any ${field}`], ...options]}
            value={search.get(field) ?? ''}
            onChange={(value) => setSearch({ [field]: value })}
          />
        ))}
      </div>
      <Card>
        <Loaded query={query}>
          {(tasks) => <TaskTable key={search.toString()} tasks={tasks.filter(matches)} size={50} />}
        </Loaded>
      </Card>
    </Page>
  );
}
