import { usePath } from '../../state/router';
import { can, canAnywhere } from '../../state/session';
import { act } from '../../state/toasts';
import { Menu, openDialog, Page } from '../../ui';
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
