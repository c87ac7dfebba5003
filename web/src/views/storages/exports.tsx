import { BASE } from '../../api/client';
import { bytes } from '../../format';
import { path } from '../../state/router';
import { can } from '../../state/session';
import { Card, Table, Time } from '../../ui';
import { rowMenu } from '../shared/actions';
import { deletion, storageLink, useVolumes, VolumeName, type Volume } from './volumes';

export function exportUrl({ name }: Volume): string {
  return BASE + path`/exports/${name}`;
}

function downloadLink(volume: Volume) {
  if (volume.state !== 'ready') return null;
  return (
    <a download href={exportUrl(volume)}>
      Download
    </a>
  );
}

/** The OVAs that the user may download, if there are any. */
export function Exports() {
  const rows = useVolumes('export').data?.filter((it) => can('vm.export', it.pool)) ?? [];
  if (rows.length === 0) return null;
  return (
    <Card title="Exports" description="VMs as OVA files. Each is deleted after a day.">
      <Table
        label="Exports"
        rows={rows}
        rowKey={(it) => it.name}
        columns={[
          { title: 'Name', cell: (it) => <VolumeName volume={it} />, sort: (it) => it.name },
          { title: 'OVA', cell: downloadLink },
          { title: 'Size', kind: 'number', cell: (it) => bytes(it.bytes) },
          { title: 'Storage', cell: storageLink },
          { title: 'Source', cell: (it) => it.source },
          { title: 'Created', cell: (it) => <Time ms={it.created_at_ms} /> },
          { title: 'Expires', cell: (it) => <Time ms={it.expires_ms} never="Unknown" /> },
          rowMenu(
            (it: Volume) => it.name,
            (it) => [it.state === 'ready' && deletion(it, 'The OVA is deleted. Its VM is not affected.')],
          ),
        ]}
      />
    </Card>
  );
}
