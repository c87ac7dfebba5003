import { useState } from 'preact/hooks';
import { ApiError } from '../../api/error';
import { isCancellation } from '../../api/task';
import { bytes } from '../../format';
import { can } from '../../state/session';
import { toast, toastError } from '../../state/toasts';
import { runWork } from '../../state/work';
import { Button, Card, Checkbox, Empty, FormDialog, Loaded, openDialog, Page, Table, Time, useForm } from '../../ui';
import { rowMenu } from '../shared/actions';
import { FileField, NameField, StorageField } from '../shared/fields';
import { deletion, storageLink, useVolumes, VolumeName, type Volume } from '../storages/volumes';
import { CreateVmButton } from '../vms/create';
import { upload } from './upload';

const DELETION =
  'The image is deleted permanently. VMs that were created from it have their own copies, and are not affected.';

export default function Images() {
  const query = useVolumes('image');
  const add = (
    <>
      {can('volume.manage') && (
        <Button icon="upload" onClick={() => openDialog(<Upload />)}>
          Upload image
        </Button>
      )}
      {!!query.data?.length && <CreateVmButton />}
    </>
  );
  const empty = (
    <Empty icon="image" title="No images yet">
      {can('volume.manage') ? (
        <>
          Upload a raw disk, or import a cloud image with <code>bell image import</code>.
        </>
      ) : (
        'An administrator can add images, and allow them in your pool.'
      )}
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
                { title: 'Name', cell: (it) => <VolumeName volume={it} /> },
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

function Upload() {
  const { values, set, bind } = useForm({ name: '', storage: '', raw: false });
  const [file, setFile] = useState<File>();
  const taken = useVolumes('image').data?.some((it) => it.name === values.name && it.state === 'ready');
  const choose = (chosen?: File) => {
    setFile(chosen);
    if (chosen && !values.name)
      set({
        name: chosen.name
          .replace(/\.\w+$/, '')
          .replace(/[^a-zA-Z0-9]+/g, '-')
          .slice(0, 63),
      });
  };
  const start = () => {
    if (!file) return;
    if (taken)
      throw new ApiError('already_exists', `There is already an image ${values.name}.`, 'Choose another name.');
    if (file.size === 0) throw new ApiError('invalid_argument', 'The file is empty.', 'Choose a raw disk image.');
    runWork(`Upload image ${values.name}`, (signal, report) => upload(file, values, signal, report)).then(
      () => toast(`Image ${values.name} is ready`),
      (error: unknown) => isCancellation(error) || toastError(error, `The upload of ${values.name} failed`),
    );
  };
  return (
    <FormDialog title="Upload an image" action="Upload" onSubmit={() => Promise.resolve().then(start)}>
      <FileField
        label="File"
        hint="A raw disk or an ISO. Closing this tab pauses the upload. To resume it, upload the same file under the same name within an hour."
        onChange={choose}
      />
      <div class="fields">
        <NameField {...bind('name')} />
        <StorageField {...bind('storage')} />
      </div>
      <Checkbox
        label="Store it as a raw disk (format=raw)"
        hint="Even if it looks like another format, or incomplete. Nothing is converted."
        {...bind('raw')}
      />
    </FormDialog>
  );
}
