import { api, ok } from '../../api/client';
import { useQuery } from '../../state/query';
import { can } from '../../state/session';
import { Badge, Card } from '../../ui';

/** What a cluster without VMs still needs. */
export function NextSteps({ hosts }: { hosts: number }) {
  const cluster = useQuery(can('cluster.view') && (() => ok(api.GET('/cluster')))).data;
  const images = useQuery(() => ok(api.GET('/volumes', { params: { query: { kind: 'image' } } }))).data?.volumes;
  const repositories = useQuery(can('backup.view') && (() => ok(api.GET('/repositories')))).data?.repositories;
  const steps = [
    ['Add hosts', '/nodes', 'With three controllers, the cluster survives the loss of any one.', hosts >= 3],
    ['Create the recovery key', '/cluster', 'The cluster then backs up its configuration.', cluster?.recovery?.has_key],
    ['Import an image', '/images', 'A cloud image or an ISO, from a file or a URL.', images?.length],
    ['Add a backup repository', '/backups', 'On other hardware than the disks of the VMs.', repositories?.length],
    ['Create a VM', '/vms', 'It fails over without further setup.', false],
  ] as const;
  return (
    <Card title="Next steps">
      <ol class="list">
        {steps.map(([title, href, why, isDone]) => (
          <li key={title}>
            <div>
              <a href={href}>{title}</a>
              <small>{why}</small>
            </div>
            {!!isDone && <Badge tone="ok">Done</Badge>}
          </li>
        ))}
      </ol>
    </Card>
  );
}
