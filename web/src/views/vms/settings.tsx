import { api, ok } from '../../api/client';
import type { Schema, Vm } from '../../api/types';
import { sentence } from '../../format';
import { nameOf } from '../../parts/names';
import { useQuery } from '../../state/query';
import { can } from '../../state/session';
import { Button, Card, Facts, FormDialog, Notice, openDialog, TextField, useForm } from '../../ui';
import { about, changed, changeHardware, isOff, type Seen } from './requests';

type Setting = Schema<'NamedSetting'>;

function valueOf(spec: Vm['spec'], setting: Setting): string {
  return spec?.settings[setting.name] ?? setting.default_value;
}

const helpOf = (setting: Setting) => `${sentence(setting.help)}.`;

/** The settings that have no field of their own. The cluster describes them, so a new one needs no code here. */
export function NamedSettings({ seen }: { seen: Seen }) {
  const { vm } = seen;
  const query = useQuery(() => ok(api.GET('/vms/{vm}/settings', about(vm))), [vm.id], { live: false });
  const settings = query.data?.named ?? [];
  if (settings.length === 0) return null;
  const actions = can('vm.edit', vm.pool) && (
    <Button small icon="edit" onClick={() => openDialog(<EditSettings seen={seen} settings={settings} />)}>
      Edit other settings
    </Button>
  );
  return (
    <Card title="Other settings" actions={actions}>
      <Facts items={settings.map((it) => [it.title, valueOf(vm.spec, it), helpOf(it)])} />
    </Card>
  );
}

function EditSettings({ seen, settings }: { seen: Seen; settings: Setting[] }) {
  const spec = seen.vm.next_spec ?? seen.vm.spec;
  const old = Object.fromEntries(settings.map((it) => [it.name, valueOf(spec, it)]));
  const { values, bind } = useForm(old);
  const edits = changed(old, values);
  const edited = settings.filter((it) => it.name in edits);
  const save = () => {
    const entries = edited.map((it) => [it.name, values[it.name]?.trim() || it.default_value] as const);
    return changeHardware(seen, { settings: Object.fromEntries(entries) });
  };
  return (
    <FormDialog title={`Other settings of ${nameOf(seen.vm)}`} action="Save" onSubmit={save}>
      {settings.map((it) => (
        <TextField key={it.name} label={it.title} hint={helpOf(it)} {...bind(it.name)} />
      ))}
      {!isOff(seen.vm) && edited.some((it) => !it.live) && (
        <Notice>The change takes effect after the VM's next stop.</Notice>
      )}
    </FormDialog>
  );
}
