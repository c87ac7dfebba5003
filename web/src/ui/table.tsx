import { Fragment, type ComponentChildren } from 'preact';
import { useState } from 'preact/hooks';
import { Icon } from './icon';
import { orDash } from './layout';
import { usePage } from './pager';
import { compare, keyOf, type SortKey } from './sorting';

export interface Column<Row> {
  title: string;
  cell: (row: Row) => ComponentChildren;
  /** `number` is aligned right, `text` wraps, and `actions` is narrow and has a hidden title. */
  kind?: 'number' | 'text' | 'actions';
  /** Shown in place of the title. It gets the rows of the page. */
  head?: (rows: Row[]) => ComponentChildren;
  /** By default the column sorts by what its cells show. */
  sort?: (row: Row) => SortKey;
}

interface TableProps<Row> {
  label: string;
  /** A class for styles that only this table needs. */
  look?: string;
  rows: Row[];
  /** By default the row's position. */
  rowKey?: (row: Row) => string | number;
  /** False entries are left out. */
  columns: (Column<Row> | false)[];
  /** Shown under each row, across all columns. */
  below?: (row: Row) => ComponentChildren;
  /** Shown instead of a table without rows. */
  empty?: ComponentChildren;
  /** The number of rows on a page. */
  size?: number;
  /** Tells whether the rows are sorted, for a caller that has only some of them. */
  onSort?: (isSorted: boolean) => void;
}

export function Table<Row>({ label, look, rows, rowKey, columns, below, empty, size = 100, onSort }: TableProps<Row>) {
  const [order, setOrder] = useState({ title: '', sign: 0 });
  const shown = columns.filter((column) => column !== false);
  const key = ({ sort, cell }: Column<Row>, row: Row) => sort?.(row) ?? keyOf(cell(row));
  const by = order.sign ? shown.find((it) => it.title === order.title) : undefined;
  const keyed = by && rows.map((row) => ({ row, key: key(by, row) }));
  const page = usePage(keyed?.sort((a, b) => order.sign * compare(a.key, b.key)).map((it) => it.row) ?? rows, size);
  if (rows.length === 0 && empty) return <>{empty}</>;

  const heading = (column: Column<Row>) => {
    const { title, kind, head } = column;
    if (head || kind === 'actions') return head?.(page.rows) ?? <span class="hidden">{title}</span>;
    if (column !== by && (rows.length < 2 || page.rows.every((row) => key(column, row) === ''))) return title;
    const turn = () => {
      const sign = column !== by ? 1 : order.sign > 0 ? -1 : 0;
      setOrder({ title, sign });
      onSort?.(sign !== 0);
    };
    return (
      <button type="button" onClick={turn}>
        {title}
        {column === by && <Icon name={order.sign > 0 ? 'up' : 'down'} />}
      </button>
    );
  };
  const direction = order.sign > 0 ? 'ascending' : 'descending';
  return (
    <>
      <div class="table" role="group" aria-label={label} tabIndex={0}>
        <table class={look} aria-label={label}>
          <thead>
            <tr>
              {shown.map((column) => (
                <th
                  key={column.title}
                  scope="col"
                  class={column.kind}
                  data-title={column.title}
                  aria-sort={column === by ? direction : undefined}
                >
                  {heading(column)}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {page.rows.map((row, index) => (
              <Fragment key={rowKey?.(row) ?? index}>
                <tr>
                  {shown.map(({ title, kind, cell }) => (
                    <td key={title} class={kind} data-title={title}>
                      {kind === 'actions' ? cell(row) : orDash(cell(row))}
                    </td>
                  ))}
                </tr>
                {below && (
                  <tr class="below">
                    <td class="text" colSpan={shown.length}>
                      {below(row)}
                    </td>
                  </tr>
                )}
              </Fragment>
            ))}
          </tbody>
        </table>
      </div>
      {page.pager}
    </>
  );
}
