import { useState } from 'preact/hooks';
import { plural } from '../../../format';
import { FormDialog, SelectField, TextField, type Bound, type Option } from '../../../ui';
import { within, type Resources } from '../resources';
import { withPlans, type Candidate } from './candidates';
import { BRIDGE, preselect, sourceNetworks, UNNAMED, type Mapping, type SourceNetwork } from './networks';
import { usePlanning } from './planning';
import { importPlanner, type Settings } from './requests';

/** The longest name of a network interface in Linux. */
const BRIDGE_LENGTH_MAX = 15;

interface Props {
  all: Resources;
  settings: Settings;
  candidates: Candidate[];
  onBack: (mapping: Mapping) => void;
  onNext: (mapping: Mapping, candidates: Candidate[]) => void;
}

export function NetworksStep({ all, settings: { source, mapping: chosen }, candidates, onBack, onNext }: Props) {
  const sources = sourceNetworks(candidates);
  const here = within(all, source.pool).networks;
  const [mapping, setMapping] = useState(() => preselect(sources, here, chosen));
  const { plan, progress } = usePlanning();
  const next = async () => {
    const affected = candidates.filter((it) => it.error ?? it.plan?.source?.nics.length);
    const planned = await plan(affected, importPlanner({ source, mapping }));
    if (planned) onNext(mapping, withPlans(candidates, planned));
  };
  const fields = (
    <>
      <p>
        {sources.length > 0 ? 'Choose where the NICs of each network go.' : 'No NIC was found, so nothing is mapped.'}
      </p>
      {sources.map((it) => (
        <NetworkRow
          key={it.key}
          source={it}
          networks={here.map(({ name }) => name)}
          value={mapping.get(it.key) ?? ''}
          onChange={(target) => setMapping((old) => new Map(old).set(it.key, target))}
        />
      ))}
    </>
  );
  return (
    <FormDialog
      wide
      staysOpen
      title="Import VMs: networks (2 of 3)"
      action="Next"
      onBack={() => onBack(mapping)}
      onSubmit={next}
    >
      {progress ?? fields}
    </FormDialog>
  );
}

function NetworkRow({
  source,
  networks,
  value,
  onChange,
}: Bound<string> & { source: SourceNetwork; networks: string[] }) {
  const isNamed = source.key !== UNNAMED;
  const isBridge = value.startsWith(BRIDGE);
  const options: Option[] = [['', isNamed ? 'Choose…' : 'Default'], ...networks];
  if (isNamed) options.push([BRIDGE, 'A bridge of the nodes']);
  const vlan = isNamed && source.vlan ? `VLAN ${source.vlan}, ` : '';
  return (
    <div class="import-network">
      <SelectField
        label={isNamed ? source.key : 'NICs without a network'}
        required={isNamed}
        hint={vlan + plural(source.vms, 'VM')}
        options={options}
        value={isBridge ? BRIDGE : value}
        onChange={onChange}
      />
      {isBridge && (
        <TextField
          label={`Bridge for ${source.key}`}
          required
          maxLength={BRIDGE_LENGTH_MAX}
          placeholder="br0"
          value={value.slice(BRIDGE.length)}
          onChange={(name) => onChange(BRIDGE + name.trim())}
        />
      )}
    </div>
  );
}
