import { ApiError } from '../../api/error';
import { bytes } from '../../format';
import { can } from '../../state/session';
import { toast } from '../../state/toasts';
import { Button, Card, Checkbox, Empty, FormDialog, Loaded, openDialog, Page, Table, Time, useForm } from '../../ui';
import { rowMenu } from '../shared/actions';
import { NameField, StorageField } from '../shared/fields';
import { deletion, storageLink, useVolumes, VolumeName, type Volume } from '../storages/volumes';
import { CreateVmButton } from '../vms/create';
import { SourceFields, startImport, useSource } from './import';

const FORMATS =
  'An ISO, or a disk image: raw, qcow2, VHD, VHDX, VMDK or VDI. It can be compressed with xz, gzip or zstd.';
const DELETION =
  'The image is deleted permanently. VMs that were created from it have their own copies, and are not affected.';

export default function Images() {
  const query = useVolumes('image');
  const add = (
    <>
      {can('volume.manage') && (
        <Button icon="upload" onClick={() => openDialog(<Import />)}>
          Import image
        </Button>
      )}
      {!!query.data?.length && <CreateVmButton />}
    </>
  );
  const empty = (
    <Empty icon="image" title="No images yet">
      {can('volume.manage')
        ? 'Import a cloud image, a disk image or an ISO.'
        : 'An administrator can add images, and allow them in your pool.'}
    </Empty>
  );
  return (
    <Page title="Images" description="Templates that are copied to the disks of new VMs." actions={add}>
      <Card>
        <Loaded query={query}>
          {(images) => (
            <Table
              label="Images"
              rows={images}
              rowKey={(it) => it.name}
              empty={empty}
              columns={[
                { title: 'Name', cell: (it) => <VolumeName volume={it} />, sort: (it) => it.name },
                { title: 'Size', kind: 'number', cell: (it) => bytes(it.bytes) },
                { title: 'Storage', cell: storageLink },
                { title: 'Source', kind: 'text', cell: (it) => it.source },
                { title: 'Added', cell: (it) => <Time ms={it.created_at_ms} /> },
                rowMenu(
                  (it: Volume) => it.name,
                  (it) => [deletion(it, DELETION)],
                ),
              ]}
            />
          )}
        </Loaded>
      </Card>
    </Page>
  );
}

export function Import() {
  const source = useSource();
  const { values, set, bind } = useForm({ name: '', storage: '', raw: false });
  const { name, storage, raw } = values;
  const taken = useVolumes('image').data?.some((it) => it.name === name && it.state === 'ready');
  const start = async () => {
    if (taken) throw new ApiError('already_exists', `There is already an image ${name}.`, 'Choose another name.');
    const destination = { kind: 'image', name, storage, format: raw ? 'raw' : undefined } as const;
    await startImport(`Import image ${name}`, source.values, destination, () => toast(`Image ${name} is ready`));
  };
  return (
    <FormDialog title="Import an image" action="Import" onSubmit={start}>
      <SourceFields form={source} formats={FORMATS} onName={(suggested) => set({ name: name || suggested })} />
      <div class="fields">
        <NameField {...bind('name')} />
        <StorageField {...bind('storage')} />
      </div>
      <Checkbox
        label="Store it as a raw disk (format=raw)"
        hint="Even if it looks like another format, or incomplete. Nothing is converted."
        {...bind('raw')}
        field="format"
      />
    </FormDialog>
  );
}
