import type { ComponentChildren } from 'preact';
import { orDash } from './layout';

export interface Column<Row> {
  title: string;
  cell: (row: Row) => ComponentChildren;
  /** `number` is aligned right, `text` wraps, and `actions` is narrow and has a hidden title. */
  kind?: 'number' | 'text' | 'actions';
  /** Shown in place of the title. */
  head?: ComponentChildren;
}

interface TableProps<Row> {
  label: string;
  rows: Row[];
  /** By default the row's position. */
  rowKey?: (row: Row) => string | number;
  /** False entries are left out. */
  columns: (Column<Row> | false)[];
  /** Shown instead of a table without rows. */
  empty?: ComponentChildren;
}

export function Table<Row>({ label, rows, rowKey, columns, empty }: TableProps<Row>) {
  if (rows.length === 0 && empty) return <>{empty}</>;
  const shown = columns.filter((column) => column !== false);
  return (
    <div class="table" role="group" aria-label={label} tabIndex={0}>
      <table aria-label={label}>
        <thead>
          <tr>
            {shown.map(({ title, kind, head }) => (
              <th key={title} scope="col" class={kind}>
                {head ?? (kind === 'actions' ? <span class="hidden">{title}</span> : title)}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row, index) => (
            <tr key={rowKey?.(row) ?? index}>
              {shown.map(({ title, kind, cell }) => (
                <td key={title} class={kind}>
                  {kind === 'actions' ? cell(row) : orDash(cell(row))}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}
