import { api, ok } from '../../api/client';
import { useQuery } from '../../state/query';
import { usePath } from '../../state/router';
import { can } from '../../state/session';
import { Button, Card, Empty, Loaded, NotFound, openDialog, Page } from '../../ui';
import { AddButton } from '../shared/actions';
import { ReplicationPage } from './replication';
import { Replications } from './replications';
import { EnableReplication } from './settings';
import { Invite, Pair, SiteTable } from './sites';

/** Rates and the achieved RPO change without any change of the cluster. */
const POLL_MS = 2000;

export default function Sites() {
  const [, section, id] = usePath();
  const load = () => Promise.all([ok(api.GET('/sites')), ok(api.GET('/replications'))]);
  const query = useQuery(load, [], { everyMs: POLL_MS });
  if (section === 'replications') {
    return (
      <Loaded query={query}>
        {([, { replications }]) => {
          const found = replications.find((it) => [it.id, it.name, ...it.vms].includes(id ?? ''));
          return found ? <ReplicationPage replication={found} /> : <NotFound />;
        }}
      </Loaded>
    );
  }
  const sites = query.data?.[0].sites ?? [];
  const actions = can('dr.manage') && (
    <>
      <Button onClick={() => openDialog(<Invite />)}>Invite a site</Button>
      <Button onClick={() => openDialog(<Pair />)}>Accept an invitation</Button>
      <AddButton allowed={sites.length > 0} dialog={<EnableReplication sites={sites.map((it) => it.name)} />}>
        Replicate VMs
      </AddButton>
    </>
  );
  return (
    <Page
      title="Sites"
      description="Other clusters that hold replicas of your VMs, or whose replicas you hold."
      actions={actions}
    >
      <Loaded query={query}>
        {([, { replications }]) =>
          sites.length === 0 ? (
            <Card>
              <Empty icon="site" title="No site is paired">
                To survive the loss of this cluster, pair it with another one. Create an invitation at one of them, and
                accept it at the other.
              </Empty>
            </Card>
          ) : (
            <>
              <Card title="Paired sites">
                <SiteTable sites={sites} />
              </Card>
              <Card
                title="Replications"
                description="The RPO is the age of the newest recovery point: what a failover would lose now."
              >
                <Replications replications={replications} />
              </Card>
            </>
          )
        }
      </Loaded>
    </Page>
  );
}
