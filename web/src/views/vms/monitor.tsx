import { api } from '../../api/client';
import { sentence } from '../../format';
import { nameOf } from '../../parts/names';
import { can } from '../../state/session';
import { Badge, Button, Checkbox, FormDialog, NumberField, openDialog, TextField, useForm } from '../../ui';
import { changed, showNotes, unchanged, type Seen } from './requests';

const TONES = { starting: 'neutral', ok: 'ok', failed: 'error' } as const;

export function Application({ seen }: { seen: Seen }) {
  const { monitor, guest, pool } = seen.vm;
  const state = monitor && guest?.application;
  return (
    <>
      {state && (
        <>
          <Badge tone={TONES[state]}>{state === 'ok' ? 'Healthy' : sentence(state)}</Badge>{' '}
        </>
      )}
      {monitor ? <span class="mono">{monitor.command}</span> : <span class="muted">Not monitored</span>}{' '}
      {can('vm.monitor', pool) && can('vm.edit', pool) && (
        <Button small onClick={() => openDialog(<EditMonitor seen={seen} />)}>
          Monitor…
        </Button>
      )}
      {state && <div class="muted">{guest.application_detail}</div>}
    </>
  );
}

function EditMonitor({ seen }: { seen: Seen }) {
  const { monitor } = seen.vm;
  const old = {
    command: monitor?.command ?? '',
    interval_s: monitor?.interval_s ?? 30,
    failures: monitor?.failures ?? 3,
    start_period_s: monitor?.start_period_s ?? 300,
    restart: !!monitor?.restart,
    delays_dependents: !!monitor?.delays_dependents,
  };
  const { values, bind } = useForm(old);
  const body = { monitor: { ...changed(old, values), command: values.command } };
  const save = () => showNotes(api.PATCH('/vms/{vm}/profile', { ...unchanged(seen), body }));
  return (
    <FormDialog title={`Monitor an application in ${nameOf(seen.vm)}`} action="Save" onSubmit={save}>
      <TextField
        label="Command"
        placeholder="systemctl is-active nginx"
        hint="The guest agent runs it as root, and exit status 0 means healthy. Leave it empty to monitor nothing."
        {...bind('command')}
      />
      <div class="fields">
        <NumberField label="Interval (s)" required min={1} max={3600} {...bind('interval_s')} />
        <NumberField label="Failures in a row" required min={1} max={100} {...bind('failures')} />
        <NumberField label="Start period (s)" placeholder="0" max={86_400} {...bind('start_period_s')} />
      </div>
      <Checkbox label="Restart the VM when it fails" hint="A failure always raises an event." {...bind('restart')} />
      <Checkbox label="VMs that start after this one wait for it" {...bind('delays_dependents')} />
    </FormDialog>
  );
}
