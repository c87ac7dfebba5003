import { api, ok } from '../../api/client';
import { plural } from '../../format';
import { useQuery } from '../../state/query';
import { usePath } from '../../state/router';
import { can, canAnywhere } from '../../state/session';
import { act } from '../../state/toasts';
import { Button, Menu, openDialog, Page } from '../../ui';
import { CreateVmButton } from './create';
import { VmPage } from './detail';
import { VmBrowser } from './list';

const openImport = () => import('./transfer').then(({ ImportVm }) => openDialog(<ImportVm />));
const openWizard = () => import('./import').then(({ ImportWizard }) => openDialog(<ImportWizard />));

export default function Vms() {
  const [, name] = usePath();
  if (name) return <VmPage key={name} name={name} />;
  const actions = (
    <>
      <WarmImportsLink />
      {can('volume.manage') && canAnywhere('vm.create') && (
        <Menu
          label="Import VM"
          icon="upload"
          items={[
            { label: 'From an OVA…', onSelect: () => act(openImport) },
            { label: 'From VMware, Proxmox VE, libvirt or Hyper-V…', onSelect: () => act(openWizard) },
          ]}
        >
          Import VM
        </Menu>
      )}
      <CreateVmButton />
    </>
  );
  return (
    <Page title="Virtual machines" actions={actions}>
      <VmBrowser />
    </Page>
  );
}

function WarmImportsLink() {
  const imports = useQuery(can('vm.create') && (() => ok(api.GET('/warm-imports')))).data?.imports ?? [];
  if (imports.length === 0) return null;
  return (
    <Button icon="clock" href="/warm-imports">
      {plural(imports.length, 'warm import')}
    </Button>
  );
}
