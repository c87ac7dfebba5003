import { api } from '../api/client';
import { overview } from '../state/health';
import { connection } from '../state/live';
import { navigate } from '../state/router';
import { theme } from '../state/saved';
import { session } from '../state/session';
import { useStore } from '../state/store';
import { act } from '../state/toasts';
import { Button, Icon, Menu } from '../ui';
import { openPalette } from './palette';
import { ROUTES } from './routes';

const CONNECTIONS = {
  connecting: ['neutral', 'Connecting'],
  live: ['neutral', 'Connected'],
  electing: ['warn', 'Electing a leader'],
  no_quorum: ['error', 'No quorum'],
  unreachable: ['error', 'Unreachable'],
} as const;

async function logOut() {
  await api.DELETE('/session');
  session.set(null);
  navigate('/');
}

export function Sidebar({ current, onToggle }: { current: string; onToggle: () => void }) {
  const routes = ROUTES.filter((route) => route.group !== undefined && route.allowed());
  return (
    <header class="sidebar">
      <div class="brand">
        <img src="/icon.svg" alt="Bellwether" width={28} height={28} />
        <div>
          <strong>{session.get()?.cluster}</strong>
          <Health />
        </div>
        <Button kind="quiet" icon="menu" label="Navigation" onClick={onToggle} />
      </div>
      <button type="button" class="jump" onClick={openPalette}>
        <Icon name="search" /> Go to… <kbd>{navigator.userAgent.includes('Mac') ? '⌘K' : 'Ctrl K'}</kbd>
      </button>
      <nav aria-label="Main">
        {routes.map(({ name, label, icon, group }, index) => [
          group && group !== routes[index - 1]?.group && <small>{group}</small>,
          <a href={`/${name}`} aria-current={name === current ? 'page' : undefined}>
            <Icon name={icon} />
            {label}
          </a>,
        ])}
      </nav>
      <div class="identity">
        <a href="/account" title="Your account" aria-current={current === 'account' ? 'page' : undefined}>
          <Icon name="user" />
          <span>{session.get()?.name}</span>
        </a>
        <ThemeMenu />
        <Button kind="quiet" icon="logout" label="Log out" onClick={() => act(logOut)} />
      </div>
    </header>
  );
}

/** The cluster's health, or else why it is not known. */
function Health() {
  const state = useStore(connection);
  const { data } = useStore(overview);
  const [tone, text] = state === 'live' && data ? [data.health, data.headline] : CONNECTIONS[state];
  return (
    <small class={`health ${state}`} title={text}>
      <span class={`dot tone-${tone}`} />
      {text}
    </small>
  );
}

function ThemeMenu() {
  const chosen = useStore(theme);
  const items = ['System', 'Light', 'Dark'].map((label) => ({
    label,
    checked: chosen === label.toLowerCase(),
    onSelect: () => theme.set(label.toLowerCase()),
  }));
  return <Menu label="Theme" icon="theme" items={items} />;
}
