import { api, ok } from '../../api/client';
import { useQuery } from '../../state/query';
import { can } from '../../state/session';
import { Loaded, Page } from '../../ui';
import { Buttons, dialogItem } from '../shared/actions';
import { Balance, Maintain, ShutDown, SuspendFailover } from './operations';
import { Authority, ConfigurationBackup, SuspendedAccess } from './recovery';
import { Settings } from './settings';

export default function Cluster() {
  const query = useQuery(() => ok(api.GET('/cluster')));
  const { name, cluster_version, shutdown } = query.data ?? {};
  const actions = [
    can('cluster.manage') && dialogItem('Update hosts', 'restore', <Maintain />),
    can('vm.migrate') && dialogItem('Balance', 'migrate', <Balance />),
    can('node.maintain') && dialogItem('Turn HA off', 'pause', <SuspendFailover />),
    can('cluster.manage') && dialogItem('Shut down', 'power', <ShutDown />),
  ];
  return (
    <Page
      title="Cluster"
      description={name && `${name}, at cluster version ${cluster_version}`}
      actions={!shutdown && <Buttons items={actions} />}
    >
      <Loaded query={query}>
        {({ settings, recovery }) => (
          <>
            {recovery && recovery.suspended_access > 0 && can('access.manage') && <SuspendedAccess />}
            {settings && <Settings settings={settings} />}
            <div class="columns">
              {recovery && <ConfigurationBackup status={recovery} />}
              {can('access.manage') && <Authority />}
            </div>
          </>
        )}
      </Loaded>
    </Page>
  );
}
