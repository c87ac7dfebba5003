import { lines } from '../../../format';
import { can } from '../../../state/session';
import { Checkbox, FormDialog, ManualLink, SelectField, TextArea, useForm } from '../../../ui';
import { StorageField } from '../../shared/fields';
import { pick, poolsToCreateIn, type Resources } from '../resources';
import { parseTags, tagsOf } from '../tags';
import { candidatesOf, type Candidate } from './candidates';
import { ConvertField, FilesField } from './fields';
import { usePlanning } from './planning';
import { importPlanner } from './requests';
import { checkSource, DIRECTORIES_MAX, type Source } from './source';

const KINDS = "A VMware .vmx, a Proxmox VE .conf, libvirt's .xml or the .json of the Hyper-V script for each VM";
const METHODS = [
  ['copy', 'Copy them'],
  ['warm', 'Copy them while the source runs'],
  ['adopt', 'Adopt them, without a copy'],
] as const;
const ADVICE = {
  copy: 'Shut the VMs down first.',
  warm: 'For Hyper-V VMs that were exported with -Warm, and for any VM that is off. To copy a running VM of Proxmox VE or libvirt, run bell vm import --warm on its host.',
  adopt: 'For raw files and flat VMDKs that are on a storage of this cluster. Shut the VMs down first.',
};

interface Props {
  all: Resources;
  initial: Source;
  /** The VMs of an earlier pass through this step. */
  known: Candidate[];
  onNext: (source: Source, candidates: Candidate[]) => void;
}

export function SourceStep({ all, initial, known, onNext }: Props) {
  const { values, bind } = useForm({
    ...initial,
    directories: initial.directories.join('\n'),
    tags: tagsOf(initial).join('\n'),
  });
  const { plan, progress } = usePlanning();
  const pools = poolsToCreateIn(all);
  const pool = pick(values.pool, pools);
  const next = async () => {
    const start = values.start && can('vm.power', pool);
    const source = { ...values, directories: lines(values.directories), tags: parseTags(values.tags), pool, start };
    checkSource(source);
    const planned = await plan(candidatesOf(source.files, known), importPlanner({ source, mapping: new Map() }));
    if (planned)
      onNext(
        source,
        planned.toSorted((a, b) => a.id - b.id),
      );
  };
  const fields = (
    <>
      <div class="row">
        <p>Bring VMs from VMware, Proxmox VE, libvirt or Hyper-V.</p>
        <span class="push">
          <ManualLink page="howto/import" />
        </span>
      </div>
      <FilesField kinds={KINDS} {...bind('files')} />
      <TextArea
        label="Directories of the disks"
        required
        placeholder="/mnt/old-datastore"
        hint={`Paths on the nodes, one on each line, at most ${DIRECTORIES_MAX}. The browser uploads no disks.`}
        {...bind('directories')}
      />
      <SelectField label="Disks" options={METHODS} hint={ADVICE[values.method]} {...bind('method')} />
      <div class="fields">
        <StorageField
          automatic={values.method === 'adopt' ? 'That of the files' : 'Default'}
          pool={pool}
          {...bind('storage')}
        />
        {pools.some(Boolean) && (
          <SelectField label="Pool" options={pools.map((it) => [it, it || 'No pool'])} {...bind('pool')} value={pool} />
        )}
      </div>
      <TextArea
        label="Tags"
        rows={2}
        placeholder="wave=1"
        hint="KEY or KEY=VALUE, one on each line"
        {...bind('tags')}
      />
      <ConvertField {...bind('convert')} />
      <Checkbox
        label="Keep the names of Linux's NICs"
        hint="A udev rule in the guest keeps static addresses working."
        {...bind('keepsNicNames')}
      />
      {can('vm.power', pool) && (
        <Checkbox
          label={`Start each VM ${values.method === 'warm' ? 'after its cutover' : 'when it is ready'}`}
          {...bind('start')}
        />
      )}
    </>
  );
  return (
    <FormDialog wide staysOpen title="Import VMs: source (1 of 3)" action="Next" onSubmit={next}>
      {progress ?? fields}
    </FormDialog>
  );
}
