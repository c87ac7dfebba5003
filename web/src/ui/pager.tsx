import { useState } from 'preact/hooks';
import { count } from '../format';
import { Button } from './button';

interface PagerProps {
  /** The position of the first row that is shown, from 0. */
  first: number;
  shown: number;
  total: number | undefined;
  onPrevious: (() => void) | false;
  onNext: (() => void) | false;
}

export function Pager({ first, shown, total, onPrevious, onNext }: PagerProps) {
  if (!onPrevious && !onNext) return null;
  return (
    <div class="pager">
      <span class="muted">
        {count(first + 1)}–{count(first + shown)}
        {total !== undefined && ` of ${count(total)}`}
      </span>
      <Button small icon="left" label="Previous page" disabled={!onPrevious} onClick={onPrevious || undefined} />
      <Button small icon="right" label="Next page" disabled={!onNext} onClick={onNext || undefined} />
    </div>
  );
}

/** One page of a list that is all in memory, and the buttons that turn it. */
export function usePage<Row>(all: Row[], size: number) {
  const [wanted, setFirst] = useState(0);
  const first = wanted < all.length ? wanted : 0;
  const rows = all.slice(first, first + size);
  const onPrevious = first > 0 && (() => setFirst(first - size));
  const onNext = first + size < all.length && (() => setFirst(first + size));
  return { rows, pager: <Pager {...{ first, onPrevious, onNext }} shown={rows.length} total={all.length} /> };
}
