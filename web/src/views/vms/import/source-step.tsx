import { count, lines, plural } from '../../../format';
import { can } from '../../../state/session';
import { Checkbox, Field, FormDialog, ManualLink, SelectField, TextArea, useForm, type Bound } from '../../../ui';
import { StorageField } from '../../shared/fields';
import { someOf } from '../bulk';
import { pick, poolsToCreateIn, type Resources } from '../resources';
import { candidatesOf, type Candidate } from './candidates';
import { usePlanning } from './planning';
import { checkSource, DIRECTORIES_MAX, EXTENSIONS, FILE_KIB_MAX, FILES_MAX, type Source } from './source';

const METHODS = [
  ['copy', 'Copy them'],
  ['adopt', 'Adopt them, without a copy'],
] as const;

interface Props {
  all: Resources;
  initial: Source;
  /** The VMs of an earlier pass through this step. */
  known: Candidate[];
  onNext: (source: Source, candidates: Candidate[]) => void;
}

export function SourceStep({ all, initial, known, onNext }: Props) {
  const { values, set, bind } = useForm({ ...initial, directories: initial.directories.join('\n') });
  const { plan, progress } = usePlanning();
  const pools = poolsToCreateIn(all);
  const pool = pick(values.pool, pools);
  const next = async () => {
    const start = values.start && can('vm.power', pool);
    const source = { ...values, directories: lines(values.directories), pool, start };
    checkSource(source);
    const planned = await plan(candidatesOf(source.files, known), { source, mapping: new Map() });
    if (planned)
      onNext(
        source,
        planned.toSorted((a, b) => a.id - b.id),
      );
  };
  const fields = (
    <>
      <div class="row">
        <p>Shut the VMs down in VMware, Proxmox VE, libvirt or Hyper-V first.</p>
        <span class="push">
          <ManualLink page="howto/import" />
        </span>
      </div>
      <FilesField {...bind('files')} />
      <TextArea
        label="Directories of the disks"
        required
        placeholder="/mnt/old-datastore"
        hint={`Paths on the nodes, one on each line, at most ${DIRECTORIES_MAX}. The browser uploads no disks.`}
        {...bind('directories')}
      />
      <div class="fields">
        <SelectField
          label="Disks"
          options={METHODS}
          hint={values.adopt && 'For raw files and flat VMDKs that are on a storage of this cluster.'}
          field="adopt"
          value={values.adopt ? 'adopt' : 'copy'}
          onChange={(method) => set({ adopt: method === 'adopt' })}
        />
        <StorageField automatic={values.adopt ? 'That of the files' : 'Default'} pool={pool} {...bind('storage')} />
        {pools.some(Boolean) && (
          <SelectField label="Pool" options={pools.map((it) => [it, it || 'No pool'])} {...bind('pool')} value={pool} />
        )}
      </div>
      {can('vm.power', pool) && <Checkbox label="Start each VM when it is ready" {...bind('start')} />}
    </>
  );
  return (
    <FormDialog wide staysOpen title="Import VMs: source (1 of 3)" action="Next" onSubmit={next}>
      {progress ?? fields}
    </FormDialog>
  );
}

/** The hint names the chosen files, because the control forgets them when the user comes back to this step. */
function FilesField({ field, value, onChange }: Bound<File[]>) {
  const kinds = "A VMware .vmx, a Proxmox VE .conf, libvirt's .xml or the .json of the Hyper-V script for each VM";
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
