// The fields that an import and a cutover share.

import { count, plural } from '../../../format';
import { Checkbox, Field, type Bound } from '../../../ui';
import { someOf } from '../bulk';
import { EXTENSIONS, FILE_KIB_MAX, FILES_MAX } from './source';

/** The hint names the chosen files, because the control forgets them when the user comes back to this step. */
export function FilesField({ field, value, onChange, kinds }: Bound<File[]> & { kinds: string }) {
  const hint =
    value.length > 0
      ? `${plural(value.length, 'file')} chosen: ${someOf(value.map((it) => it.name))}`
      : `${kinds}: at most ${count(FILES_MAX)} files of ${FILE_KIB_MAX} KiB each.`;
  return (
    <Field label="Descriptions" hint={hint} field={field}>
      {(control) => (
        <input
          {...control}
          type="file"
          multiple
          accept={EXTENSIONS.join()}
          onChange={(event) => onChange([...(event.currentTarget.files ?? [])])}
        />
      )}
    </Field>
  );
}

export function ConvertField(bound: Bound<boolean>) {
  return (
    <Checkbox
      label="Install virtio drivers"
      hint="For a guest that lacks them. A node needs the packages virt-v2v, nbdkit and guestfish."
      {...bound}
    />
  );
}
