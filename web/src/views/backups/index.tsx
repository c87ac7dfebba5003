import { api, ok } from '../../api/client';
import { useQuery } from '../../state/query';
import { usePath } from '../../state/router';
import { can } from '../../state/session';
import { Card, Empty, Loaded, NotFound, Page, Tabs } from '../../ui';
import { AddButton } from '../shared/actions';
import { BackUp } from './actions';
import { History } from './history';
import { Policies } from './policies';
import { AddRepository, Repositories } from './repositories';
import { Status } from './status';

const SECTIONS = [
  { label: 'Status', href: '/backups', view: Status },
  { label: 'Backups', href: '/backups/list', view: History },
  { label: 'Policies', href: '/backups/policies', view: Policies },
  { label: 'Repositories', href: '/backups/repositories', view: Repositories },
];

export default function Backups() {
  const here = `/${usePath().join('/')}`;
  const query = useQuery(() => ok(api.GET('/repositories')));
  const Section = SECTIONS.find((it) => it.href === here)?.view;
  if (!Section) return <NotFound />;
  const repositories = query.data?.repositories ?? [];
  const add = (
    <AddButton allowed={can('backup.manage')} dialog={<AddRepository />}>
      Add repository
    </AddButton>
  );
  const backUp = (
    <AddButton
      allowed={can('backup.run') && repositories.length > 0}
      icon="backup"
      dialog={<BackUp repositories={repositories} />}
    >
      Back up now
    </AddButton>
  );
  return (
    <Page title="Backups" description="Incremental, deduplicated and encrypted copies of VMs." actions={backUp}>
      <Tabs tabs={SECTIONS} />
      <Loaded query={query}>
        {() =>
          repositories.length > 0 ? (
            <Section repositories={repositories} />
          ) : (
            <Card>
              <Empty icon="backup" title="No VM is backed up yet" action={add}>
                Backups need a repository: a directory that all nodes share, or a bucket on S3.
              </Empty>
            </Card>
          )
        }
      </Loaded>
    </Page>
  );
}
