import { usePath } from '../../state/router';
import { NotFound, Page, Tabs } from '../../ui';
import { Certificates } from './certificates';
import { Directories } from './directories';
import { Grants } from './grants';
import { Pools } from './pools';
import { Roles } from './roles';
import { Tokens } from './tokens';
import { Users } from './users';

const SECTIONS = [
  { label: 'Users', href: '/access', view: Users },
  { label: 'Grants', href: '/access/grants', view: Grants },
  { label: 'Roles', href: '/access/roles', view: Roles },
  { label: 'Pools', href: '/access/pools', view: Pools },
  { label: 'API tokens', href: '/access/tokens', view: Tokens },
  { label: 'Directories', href: '/access/directories', view: Directories },
  { label: 'Certificates', href: '/access/certificates', view: Certificates },
];

export default function Access() {
  const here = `/${usePath().join('/')}`;
  const Section = SECTIONS.find((it) => it.href === here)?.view;
  if (!Section) return <NotFound />;
  return (
    <Page title="Access" description="Who can log in, and what they may do.">
      <Tabs tabs={SECTIONS} />
      <Section />
    </Page>
  );
}
