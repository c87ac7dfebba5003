// What the imports of images and of VMs share: the choice between a file and a URL, and the requests for them.

import { ApiError } from '../../api/error';
import { isCancellation } from '../../api/task';
import type { Schema } from '../../api/types';
import { can } from '../../state/session';
import { toastError } from '../../state/toasts';
import { runWork, startWork } from '../../state/work';
import { SelectField, TextField, useForm } from '../../ui';
import { FileField } from '../shared/fields';
import { upload, type Destination } from './upload';

interface Source {
  from: string;
  file?: File;
  url: string;
  checksum: string;
}

type SourceForm = ReturnType<typeof useSource>;

const RESUMING =
  'Closing this tab pauses the upload. To resume it, import the same file with the same settings within an hour.';

export function useSource() {
  return useForm<Source>({ from: 'file', url: '', checksum: '' });
}

/** `onName` gets a name that is made from that of a chosen file. */
export function SourceFields(props: { form: SourceForm; formats: string; onName: (name: string) => void }) {
  const { values, set, bind } = props.form;
  const choose = (file?: File) => {
    set({ file });
    if (file) props.onName(nameFor(file));
  };
  return (
    <>
      {can('volume.fetch') && (
        <SelectField
          label="Source"
          options={[
            ['file', 'A file on this computer'],
            ['url', 'A URL that a node downloads'],
          ]}
          {...bind('from')}
        />
      )}
      {values.from === 'url' ? (
        <TextField label="URL" type="url" required placeholder="https://" hint={props.formats} {...bind('url')} />
      ) : (
        <FileField label="File" hint={`${props.formats} ${RESUMING}`} onChange={choose} />
      )}
      <TextField label="Checksum" placeholder="Optional" hint="sha256:HEX or sha512:HEX" {...bind('checksum')} />
    </>
  );
}

function nameFor(file: File): string {
  const words = file.name.replace(/\.\w+(\.(xz|gz|zst))?$/, '').match(/[a-zA-Z0-9]+/g) ?? [];
  return words.join('-').slice(0, 63);
}

/** Resolves once the import is under way. `then` gets its result, if this tab is still open. */
export async function startImport(
  title: string,
  { from, file, url, checksum }: Source,
  destination: Destination,
  then: (result: Partial<Schema<'WorkProgress'>>) => void,
): Promise<void> {
  const request = { ...destination, checksum: checksum.trim() };
  if (from === 'url') return startWork(title, { route: '/import', body: { ...request, url } }, { then });
  if (!file?.size) throw new ApiError('invalid_argument', 'The file is empty.', 'Choose another file.');
  runWork(title, (signal, report) => upload(file, request, signal, report)).then(
    then,
    (error: unknown) => isCancellation(error) || toastError(error, `${title} failed`),
  );
}
