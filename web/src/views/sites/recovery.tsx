import { useState } from 'preact/hooks';
import { sentence } from '../../format';
import { path } from '../../state/router';
import { session } from '../../state/session';
import { Checkbox, Confirm, FormDialog, Notice, useForm } from '../../ui';
import { GateField, KeepField, Preview, recover, useDryRun } from '../plans/run-parts';
import type { Replication } from './settings';

interface Props {
  replication: Replication;
  /** A recovery point; 0 for the newest. */
  number?: number;
}

export function Switchover({ replication }: Props) {
  const { name, site, role, vms, notes } = replication;
  const [cold, setCold] = useState(false);
  const to = role === 'owner' ? site : (session.get()?.cluster ?? '');
  const run = () =>
    recover(`Switch over ${name}`, path`/replications/${replication.id}/switchover`, { cold, site: to });
  return (
    <Confirm title={`Switch ${name} over to ${to}?`} action="Switch over" danger={false} onSubmit={run}>
      <p>
        {vms.join(', ')} will run at {to}, and replication reverses. No data is lost.{' '}
        {cold ? 'The guests are shut down, and boot there.' : 'The guests are paused briefly, and resume there.'} Routes
        and DNS records outside Bellwether do not change.
      </p>
      {notes.map((note) => (
        <Notice key={note} tone="warn">
          {sentence(note)}
        </Notice>
      ))}
      <Checkbox
        label="Shut the guests down first"
        hint="Needed if the CPUs differ, or if addresses must change."
        field="cold"
        value={cold}
        onChange={setCold}
      />
    </Confirm>
  );
}

export function TestFailover({ replication, number = 0 }: Props) {
  const { values, bind } = useForm({ gate: '', keep: '0' });
  const body = { point: { name: replication.id, number }, gate: values.gate, keep_s: Number(values.keep) };
  return (
    <FormDialog
      title={`Test the failover of ${replication.name}`}
      action="Start test"
      onSubmit={() => recover(`Test ${replication.name}`, '/recovery-tests', body)}
    >
      <p>
        Copies of {number ? `recovery point ${number}` : 'the newest recovery point'} start on an isolated network. The
        real VMs and their replication are not affected.
      </p>
      <GateField {...bind('gate')} />
      <KeepField {...bind('keep')} field="keep_s" />
    </FormDialog>
  );
}

export function Failover({ replication, number = 0 }: Props) {
  const { name, site } = replication;
  const { values, bind } = useForm({ frozen: false, no_start: false, force: false });
  const route = path`/replications/${replication.id}/failover`;
  const body = { point: { number, frozen: values.frozen }, no_start: values.no_start, force: values.force };
  const preview = useDryRun(route, body);
  return (
    <Confirm
      wide
      title={`Fail ${name} over to this site?`}
      action="Fail over"
      typed={name}
      disabled={!preview.passed}
      onSubmit={() => recover(`Fail over ${name}`, route, body)}
    >
      <Preview query={preview.query} />
      <p>
        The VMs will lack whatever they wrote after these points, and the journal's other points are discarded. If{' '}
        {site} is only cut off, they run at both sites until it learns of this.
      </p>
      {!number && <Checkbox label="Use the newest point for which the guests were frozen" {...bind('frozen')} />}
      <Checkbox label="Leave the VMs stopped" {...bind('no_start')} />
      <Checkbox label="Fail over even if the VMs would not start" {...bind('force')} />
    </Confirm>
  );
}
