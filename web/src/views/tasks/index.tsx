import { sentence } from '../../format';
import { taskTitle } from '../../parts/names';
import { TaskTable, useTasks } from '../../parts/tasks';
import { setSearch, usePath, useSearch } from '../../state/router';
import { Card, Loaded, NotFound, Page, SearchField, Select } from '../../ui';
import { TaskPage } from './detail';

const FILTERS = [
  {
    field: 'kind',
    label: 'Kind',
    values: ['failover', 'migrate', 'start', 'stop', 'shutdown', 'save', 'restore', 'checkpoint', 'delete'],
  },
  { field: 'outcome', label: 'Outcome', values: ['running', 'done', 'failed'] },
];

export default function Tasks() {
  const [, id] = usePath();
  if (id === undefined) return <TaskList />;
  return /^\d+$/.test(id) ? <TaskPage key={id} id={Number(id)} /> : <NotFound />;
}

function TaskList() {
  const search = useSearch();
  const text = search.get('search') ?? '';
  const query = useTasks(FILTERS.flatMap(({ field }) => (search.get(field) ? `${field}=${search.get(field)}` : [])));
  return (
    <Page title="Tasks" description="Open a task to see its timeline.">
      <div class="toolbar">
        <SearchField label="Search tasks" value={text} onChange={(value) => setSearch({ search: value })} />
        {FILTERS.map(({ field, label, values }) => (
          <Select
            key={field}
            label={label}
            options={[['', `Any ${field}`], ...values.map((value) => [value, sentence(value)] as const)]}
            value={search.get(field) ?? ''}
            onChange={(value) => setSearch({ [field]: value })}
          />
        ))}
      </div>
      <Card>
        <Loaded query={query}>
          {(tasks) => (
            <TaskTable
              key={search.toString()}
              tasks={tasks.filter((task) => taskTitle(task).toLowerCase().includes(text.toLowerCase()))}
              size={50}
            />
          )}
        </Loaded>
      </Card>
    </Page>
  );
}
