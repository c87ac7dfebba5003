import { Checkbox, Notice } from '../../../ui';
import { someOf } from '../bulk';

interface Props {
  /** The VMs whose plans have `may_run_unnoticed`. */
  names: string[];
  value: boolean;
  onChange: (areOff: boolean) => void;
}

export function OffQuestion({ names, ...bound }: Props) {
  if (names.length === 0) return null;
  return (
    <Notice tone="warn" title="Nothing shows whether these VMs are off">
      <p>Check them in their old product: {someOf(names)}</p>
      <Checkbox label="They are all off" field="is_off" {...bound} />
    </Notice>
  );
}
