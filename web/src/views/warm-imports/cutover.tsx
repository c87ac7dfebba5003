// The wizard that cuts over one warm import, or a wave.

import { useState } from 'preact/hooks';
import { lines } from '../../format';
import { compareNames } from '../../search';
import { can } from '../../state/session';
import { Checkbox, FormDialog, Notice, SelectField, TextArea, useForm } from '../../ui';
import { Secret } from '../shared/secret';
import { FilesField } from '../vms/import/fields';
import { usePlanning } from '../vms/import/planning';
import { CutoverReview } from './cutover-review';
import {
  bellCommands,
  cutoversOf,
  MAPPINGS_LABEL,
  mappingsOf,
  needsBell,
  NO_OPTIONS,
  subject,
  type Cutover,
  type Options,
  type WarmImport,
} from './cutovers';
import { cutoverPlanner } from './requests';

const KINDS = 'One for each VM, from after its shutdown, with the file name that the list shows';

const DRIVERS = [
  ['', 'As each import has chosen'],
  ['convert', 'Install them'],
  ['no-convert', 'Do not install them'],
] as const;

export function CutoverWizard({ imports }: { imports: WarmImport[] }) {
  const [options, setOptions] = useState(NO_OPTIONS);
  const [planned, setPlanned] = useState<Cutover[]>();
  if (planned) {
    const back = () => setPlanned(undefined);
    return <CutoverReview imports={imports} options={options} cutovers={planned} onBack={back} />;
  }
  const next = (chosen: Options, cutovers: Cutover[]) => {
    setOptions(chosen);
    setPlanned(cutovers.toSorted((a, b) => compareNames(a.copy.name, b.copy.name)));
  };
  return <SourceStep imports={imports} initial={options} onNext={next} />;
}

interface Props {
  imports: WarmImport[];
  initial: Options;
  onNext: (options: Options, cutovers: Cutover[]) => void;
}

function SourceStep({ imports, initial, onNext }: Props) {
  const { values, bind } = useForm({
    ...initial,
    directories: initial.directories.join('\n'),
    networks: Object.entries(initial.networks)
      .map((it) => it.join('='))
      .join('\n'),
  });
  const { plan, progress } = usePlanning();
  const options = { ...values, directories: lines(values.directories), networks: completeMappings(values.networks) };
  const uploaded = imports.filter((it) => needsBell(it, options.directories));
  const next = async () => {
    mappingsOf(values.networks);
    const planned = await plan(cutoversOf(imports, options), cutoverPlanner(options));
    if (planned) onNext(options, planned);
  };
  const fields = (
    <>
      <p>Shut the sources down first, and turn their autostart and HA off.</p>
      {uploaded.length > 0 && (
        <Notice title="Uploaded copies are cut over with bell, unless a node finds their disks">
          {[...bellCommands(uploaded, options)].map(([host, command]) => (
            <div key={host}>
              <p>On {host}:</p>
              <Secret label={`Command for ${host}`} value={command} />
            </div>
          ))}
        </Notice>
      )}
      <FilesField kinds={KINDS} {...bind('files')} />
      <TextArea
        label="Directories of the disks"
        rows={2}
        hint="Paths on the nodes, one on each line. Empty for those of each import."
        {...bind('directories')}
      />
      <Checkbox
        label="Compare every block"
        hint="It takes longer. It is needed if the base of a disk has changed, as by a merged checkpoint."
        {...bind('compare')}
      />
      <TextArea
        label={MAPPINGS_LABEL}
        rows={2}
        hint="FROM=TO, one on each line, such as vmbr0=office. TO is a network or bridge:NAME. They add to those of each import, or replace them."
        {...bind('networks')}
      />
      <SelectField
        label="Virtio drivers"
        hint="A node needs the packages virt-v2v, nbdkit and guestfish."
        options={DRIVERS}
        {...bind('drivers')}
      />
      {imports.every((it) => can('vm.power', it.pool)) && (
        <Checkbox
          label="Start each VM when it is ready"
          hint="A start that the import has asked for happens in any case."
          {...bind('start')}
        />
      )}
    </>
  );
  return (
    <FormDialog wide staysOpen title={`Cut over ${subject(imports)}: source (1 of 2)`} action="Next" onSubmit={next}>
      {progress ?? fields}
    </FormDialog>
  );
}

/** The mappings, or none while a line is still being typed. */
function completeMappings(text: string): Record<string, string> {
  try {
    return mappingsOf(text);
  } catch {
    return {};
  }
}
