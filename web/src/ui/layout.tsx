import type { ComponentChildren } from 'preact';
import { useEffect } from 'preact/hooks';
import { manualPage } from '../manual';
import { usePath } from '../state/router';
import { Icon } from './icon';
import { ManualLink } from './manual-link';
import { Empty } from './status';

interface PageProps {
  title: string;
  /** The list that this page belongs to. */
  parent?: { label: string; href: string };
  badge?: ComponentChildren;
  description?: ComponentChildren;
  actions?: ComponentChildren;
  children?: ComponentChildren;
}

export function Page({ title, parent, badge, description, actions, children }: PageProps) {
  const segments = usePath();
  useEffect(() => {
    document.title = `${title} · Bellwether`;
  }, [title]);
  return (
    <div class="page">
      <header class="page-head">
        <div>
          <div class="page-title">
            {parent && <a href={parent.href}>{parent.label}</a>}
            {parent && <Icon name="right" />}
            <h1>{title}</h1>
            {badge}
          </div>
          {description && <p class="muted">{description}</p>}
        </div>
        <div class="row">
          <ManualLink page={manualPage(segments)} />
          {actions}
        </div>
      </header>
      {children}
    </div>
  );
}

export function NotFound() {
  return (
    <Page title="Not found">
      <Card>
        <Empty icon="search" title="There is no such page" action={<a href="/">Go to the overview</a>}>
          The address may be wrong, or your role may not include this view.
        </Empty>
      </Card>
    </Page>
  );
}

interface CardProps {
  title?: string;
  description?: ComponentChildren;
  actions?: ComponentChildren;
  children?: ComponentChildren;
}

/** A table that is its direct child reaches to its edges. */
export function Card({ title, description, actions, children }: CardProps) {
  return (
    <section class="card">
      {title && (
        <header>
          <div>
            <h2>{title}</h2>
            {description && <p class="muted">{description}</p>}
          </div>
          <div class="row">{actions}</div>
        </header>
      )}
      <div class="card-body">{children}</div>
    </section>
  );
}

/** Links to the parts of a page. The one with the longest path that matches is current. */
export function Tabs({ tabs }: { tabs: ({ label: string; href: string; count?: number } | false)[] }) {
  const here = `/${usePath().map(encodeURIComponent).join('/')}/`;
  const shown = tabs.filter((tab) => tab !== false);
  const [current] = shown
    .filter((tab) => here.startsWith(`${tab.href}/`))
    .sort((a, b) => b.href.length - a.href.length);
  return (
    <nav class="tabs" aria-label="Sections">
      {shown.map((tab) => (
        <a key={tab.href} href={tab.href} aria-current={tab === current ? 'page' : undefined}>
          {tab.label}
          {!!tab.count && <span class="tag">{tab.count}</span>}
        </a>
      ))}
    </nav>
  );
}

type Fact = [name: string, value: ComponentChildren, explanation?: string];

/** Names and values. False entries are left out, and an empty value is a dash. */
export function Facts({ items, wide }: { wide?: boolean; items: (Fact | false)[] }) {
  return (
    <dl class={wide ? 'facts wide' : 'facts'}>
      {items
        .filter((item) => item !== false)
        .map(([name, value, explanation]) => (
          <div key={name}>
            <dt>{name}</dt>
            <dd>{orDash(value)}</dd>
            {explanation && <dd class="explanation">{explanation}</dd>}
          </div>
        ))}
    </dl>
  );
}

/** Settings that belong together, in a form or a card. */
export function Group({ title, children }: { title: string; children: ComponentChildren }) {
  return (
    <div class="group" role="group" aria-label={title}>
      <h3 class="divider">{title}</h3>
      {children}
    </div>
  );
}

/** A large figure. Put several into `<div class="stats">`. */
export function Stat({
  label,
  value,
  children,
}: {
  label: string;
  value: ComponentChildren;
  children?: ComponentChildren;
}) {
  return (
    <div class="stat">
      <span class="muted">{label}</span>
      <strong>{value}</strong>
      {children && <div class="muted">{children}</div>}
    </div>
  );
}

export function orDash(value: ComponentChildren): ComponentChildren {
  const empty = value === '' || value === false || value == null || (Array.isArray(value) && value.length === 0);
  return empty ? <span class="muted none">–</span> : value;
}
