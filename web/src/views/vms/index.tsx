import { usePath } from '../../state/router';
import { Page } from '../../ui';
import { CreateVmButton } from './create';
import { VmPage } from './detail';
import { VmBrowser } from './list';

export default function Vms() {
  const [, name] = usePath();
  if (name) return <VmPage key={name} name={name} />;
  return (
    <Page title="Virtual machines" actions={<CreateVmButton />}>
      <VmBrowser />
    </Page>
  );
}
