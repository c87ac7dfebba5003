import { useState } from 'preact/hooks';
import { count, plural, quoted } from '../../format';
import { Badge, FormDialog, Notice, Table, type Column } from '../../ui';
import { someOf } from '../vms/bulk';
import { downtimeOf, planBlockers } from '../vms/import/candidates';
import { Findings } from '../vms/import/findings';
import { OffQuestion } from '../vms/import/off-question';
import {
  cutoverBlockers,
  describeChanges,
  nameOf,
  needsBell,
  subject,
  unusedMappings,
  type Cutover,
  type Options,
  type WarmImport,
} from './cutovers';
import { startCutovers } from './requests';

const PAGE_ROWS = 20;

const COLUMNS: Column<Cutover>[] = [
  { title: 'Name', cell: ({ copy }) => <span class="strong">{copy.name}</span> },
  {
    title: 'State',
    cell: (it) => (isReady(it) ? <Badge tone="ok">Ready</Badge> : <Badge tone="error">Blocked</Badge>),
  },
  { title: 'Changes', kind: 'text', cell: changesOf },
  { title: 'Expected downtime', kind: 'number', sort: (it) => it.plan?.downtime_s ?? 0, cell: downtimeOf },
];

interface Props {
  imports: WarmImport[];
  options: Options;
  cutovers: Cutover[];
  onBack: () => void;
}

export function CutoverReview({ imports, options, cutovers, onBack }: Props) {
  const [areOff, setAreOff] = useState(false);
  const ready = cutovers.filter(isReady);
  const blocked = cutovers.filter((it) => !isReady(it));
  const unproven = ready.filter((it) => it.plan?.may_run_unnoticed);
  const uploaded = imports.filter((it) => needsBell(it, options.directories));
  const unused = unusedMappings(options.networks, cutovers);
  return (
    <FormDialog
      wide
      title={`Cut over ${subject(imports)}: review (2 of 2)`}
      action={`Cut over ${plural(ready.length, 'VM')}`}
      disabled={ready.length === 0 || (unproven.length > 0 && !areOff)}
      onBack={onBack}
      onSubmit={() => startCutovers(ready, options)}
    >
      <p role="status">
        {count(ready.length)} of {plural(imports.length, 'VM')} can be cut over.
        {blocked.length > 0 && ` ${plural(blocked.length, 'is', 'are')} blocked.`}
        {uploaded.length > 0 && ` Left to bell: ${someOf(uploaded.map(nameOf))}.`}
        {ready.length > 1 && ' Keep this tab open until all cutovers have begun. Each task will show its notes.'}
      </p>
      {unused.length > 0 && (
        <Notice tone="warn">
          {unused.map((it) => (
            <p key={it}>A mapping names “{it}”, but no NIC is on it.</p>
          ))}
          {uploaded.length > 0 && <p>The VMs that are left to bell were not checked.</p>}
        </Notice>
      )}
      <OffQuestion names={namesOf(unproven)} value={areOff} onChange={setAreOff} />
      <Table
        label="Cutovers"
        look="import-review"
        rows={[...blocked, ...ready]}
        rowKey={(it) => it.copy.task}
        size={PAGE_ROWS}
        columns={COLUMNS}
        below={(it) => <Findings plan={it.plan} blockers={cutoverBlockers(it)} isOpen={false} />}
      />
    </FormDialog>
  );
}

function isReady(cutover: Cutover): boolean {
  return planBlockers(cutover).length === 0;
}

function namesOf(cutovers: Cutover[]): string[] {
  return cutovers.map((it) => it.copy.name);
}

function changesOf({ plan }: Cutover) {
  return plan?.changes.map((changes, index) => (
    <div>
      {plan.source?.disks[index]?.label}: {quoted(describeChanges(changes))}
    </div>
  ));
}
