import type { Task } from '../../api/types';
import { bytes, sentence } from '../../format';
import { TaskMeter, taskProgress } from '../../parts/tasks';
import { path } from '../../state/router';
import { Badge, Time, type Column } from '../../ui';
import { productName } from '../vms/import/candidates';
import { tagsOf } from '../vms/tags';
import { nameOf, type WarmImport } from './cutovers';

const STATES: Record<string, string> = { ready: 'Ready to cut over', 'cutting-over': 'Cutting over' };
/** A test's activity names its VM while that is kept. */
const TEST_VM = /\bimport-test-\w+/;

/** `tasks` are those that are running. */
export function columns(tasks: Task[]): Column<WarmImport>[] {
  const taskOf = ({ task, busy_task }: WarmImport) => tasks.find((it) => it.id === (busy_task || task));
  return [
    { title: 'Name', sort: nameOf, cell: nameCell },
    { title: 'State', kind: 'text', sort: (it) => it.state, cell: (it) => stateCell(it, taskOf(it)) },
    { title: 'Source', kind: 'text', cell: sourceCell },
    { title: 'Size', kind: 'number', sort: sizeOf, cell: (it) => bytes(sizeOf(it)) },
    { title: 'Tags', kind: 'text', cell: (it) => tagsOf(it).map(tagLink) },
    { title: 'Begun', sort: (it) => it.begun_at_ms, cell: (it) => <Time ms={it.begun_at_ms} /> },
    { title: 'Last test', kind: 'text', sort: (it) => it.last_test?.at_ms ?? 0, cell: testCell },
  ];
}

function sizeOf({ disk_bytes }: WarmImport): number {
  return disk_bytes.reduce((sum, it) => sum + it, 0);
}

function nameCell({ name, task, busy_task }: WarmImport) {
  return (
    <a class="strong" href={`/tasks/${busy_task || task}`}>
      {name}
    </a>
  );
}

function stateCell({ state, revision }: WarmImport, task: Task | undefined) {
  const label = STATES[state] ?? sentence(state);
  if (state === 'ready') {
    return [<Badge tone="ok">{label}</Badge>, revision > 0 && <small>A cutover did not finish</small>];
  }
  const testVm = task && TEST_VM.exec(task.activity)?.[0];
  return [
    <Badge tone="busy">{label}</Badge>,
    task && <TaskMeter task={task} />,
    task && <small>{testVm ? <a href={path`/vms/${testVm}`}>Open the test VM</a> : taskProgress(task)}</small>,
  ];
}

function sourceCell({ product, file_name, is_uploaded, origin }: WarmImport) {
  const upload = is_uploaded ? `, uploaded from ${origin?.host || 'another host'}` : '';
  return [productName(product), <small>{file_name + upload}</small>];
}

function tagLink(tag: string) {
  return (
    <a key={tag} class="tag" href={path`/warm-imports?tag=${tag}`}>
      {tag}
    </a>
  );
}

function testCell({ last_test: test }: WarmImport) {
  if (!test) return <Time ms={0} />;
  return [
    test.error ? <Badge tone="error">Failed</Badge> : <Badge tone="ok">Passed</Badge>,
    <small>
      <Time ms={test.at_ms} />
      {test.error && `. ${sentence(test.error)}`}
    </small>,
  ];
}
