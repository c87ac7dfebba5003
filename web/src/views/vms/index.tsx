import { usePath } from '../../state/router';
import { can, canAnywhere } from '../../state/session';
import { act } from '../../state/toasts';
import { Button, openDialog, Page } from '../../ui';
import { CreateVmButton } from './create';
import { VmPage } from './detail';
import { VmBrowser } from './list';

const openImport = () => import('./transfer').then(({ ImportVm }) => openDialog(<ImportVm />));

export default function Vms() {
  const [, name] = usePath();
  if (name) return <VmPage key={name} name={name} />;
  const actions = (
    <>
      {can('volume.manage') && canAnywhere('vm.create') && (
        <Button icon="upload" onClick={() => act(openImport)}>
          Import VM
        </Button>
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
