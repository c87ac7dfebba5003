import { plural, quoted, sentence } from '../../../format';
import { Facts, Notice } from '../../../ui';
import { blockersOf, type Candidate } from './candidates';

interface Props {
  candidate: Candidate;
  sharesName: boolean;
  isOpen: boolean;
}

/** What the plan of a VM has found. Blockers and warnings are never folded. */
export function Findings({ candidate, sharesName, isOpen }: Props) {
  const { plan } = candidate;
  const blockers = blockersOf(candidate);
  const warnings = [...(plan?.warnings ?? [])];
  if (sharesName) warnings.unshift('Another VM in this list has the same name.');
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
