import { plural, quoted, sentence } from '../../../format';
import { Facts, Notice } from '../../../ui';
import type { Blocker, Plan } from './candidates';
import './import.css';

interface Props {
  plan: Plan | undefined;
  blockers: Blocker[];
  /** Shown before the plan's own warnings. */
  warning?: string | false;
  isOpen: boolean;
}

/** What the plan of a VM has found. Blockers and warnings are never folded. */
export function Findings({ plan, blockers, warning, isOpen }: Props) {
  const warnings = [...(plan?.warnings ?? [])];
  if (warning) warnings.unshift(warning);
  return (
    <div class="import-findings">
      {blockers.length > 0 && (
        <Notice tone="error">
          {blockers.map(({ message, remedy }) => (
            <p>
              {sentence(message)}
              {remedy && <small>{sentence(remedy)}</small>}
            </p>
          ))}
        </Notice>
      )}
      {warnings.length > 0 && (
        <Notice tone="warn">
          {warnings.map((it) => (
            <p>{sentence(it)}</p>
          ))}
        </Notice>
      )}
      {plan && (
        <details open={isOpen}>
          <summary>What is kept, and {plural(plan.differences.length, 'difference')}</summary>
          <Facts
            items={[
              ['Kept', plan.kept.map(quoted).join('; ')],
              ['Differs', plan.differences.map((it) => <p>{sentence(it)}</p>)],
            ]}
          />
        </details>
      )}
    </div>
  );
}
