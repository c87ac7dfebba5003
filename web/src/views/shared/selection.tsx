import type { Column } from '../../ui';

/** The first column of a table whose rows can be selected. */
export function checkboxes<Row, Id>(
  selected: Set<Id>,
  select: (ids: Set<Id>) => void,
  idOf: (row: Row) => Id,
  nameOf: (row: Row) => string,
): Column<Row> {
  const box = (label: string, ids: Id[]) => {
    const checked = ids.every((id) => selected.has(id));
    const toggled = () => (checked ? [...selected].filter((id) => !ids.includes(id)) : [...selected, ...ids]);
    return <input type="checkbox" aria-label={label} checked={checked} onChange={() => select(new Set(toggled()))} />;
  };
  return {
    title: 'Select',
    kind: 'actions',
    head: (rows) => box('Select all on this page', rows.map(idOf)),
    cell: (row) => box(`Select ${nameOf(row)}`, [idOf(row)]),
  };
}
