// The wizard that imports VMs of other products. The first load leaves it out.

import { useState } from 'preact/hooks';
import { can } from '../../../state/session';
import { Dialog, Loaded, Notice } from '../../../ui';
import { useResources, type Resources } from '../resources';
import type { Candidate } from './candidates';
import { NetworksStep } from './networks-step';
import type { Mapping } from './networks';
import { ReviewStep } from './review-step';
import { SourceStep } from './source-step';
import { NEEDED, NO_SOURCE, type Source } from './source';

const TITLE = 'Import VMs';

export function ImportWizard() {
  const missing = NEEDED.filter((it) => !can(it));
  if (missing.length === 0) return <Permitted />;
  return (
    <Dialog title={TITLE}>
      <Notice tone="warn" title={`Your roles lack ${missing.join(' and ')}`}>
        This import reads files on the nodes, and creates disks and VMs. Ask an administrator to run it, or to grant you
        a role on the whole cluster that allows it.
      </Notice>
    </Dialog>
  );
}

function Permitted() {
  const query = useResources();
  if (query.data) return <Steps all={query.data} />;
  return (
    <Dialog title={TITLE}>
      <Loaded query={query}>{() => null}</Loaded>
    </Dialog>
  );
}

function Steps({ all }: { all: Resources }) {
  const [step, setStep] = useState<'source' | 'networks' | 'review'>('source');
  const [source, setSource] = useState(NO_SOURCE);
  const [mapping, setMapping] = useState<Mapping>(new Map());
  const [candidates, setCandidates] = useState<Candidate[]>([]);
  const settings = { source, mapping };

  if (step === 'source') {
    const next = (chosen: Source, planned: Candidate[]) => {
      setSource(chosen);
      setCandidates(planned);
      setStep('networks');
    };
    return <SourceStep all={all} initial={source} known={candidates} onNext={next} />;
  }
  if (step === 'networks') {
    const back = (chosen: Mapping) => {
      setMapping(chosen);
      setStep('source');
    };
    const next = (chosen: Mapping, planned: Candidate[]) => {
      setMapping(chosen);
      setCandidates(planned);
      setStep('review');
    };
    return <NetworksStep all={all} settings={settings} candidates={candidates} onBack={back} onNext={next} />;
  }
  return (
    <ReviewStep settings={settings} candidates={candidates} update={setCandidates} onBack={() => setStep('networks')} />
  );
}
