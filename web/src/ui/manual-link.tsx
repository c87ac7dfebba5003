import { Icon } from './icon';

/** Opens a page of the manual in another tab, so that a form keeps its values. */
export function ManualLink({ page, about }: { page: string; about?: string }) {
  const label = about && `Manual: ${about}`;
  return (
    <a
      class={about ? 'button quiet small square' : 'button quiet'}
      href={`/manual/${page}`}
      target="_blank"
      aria-label={label}
      title={label}
    >
      <Icon name="help" />
      {!about && 'Manual'}
    </a>
  );
}
