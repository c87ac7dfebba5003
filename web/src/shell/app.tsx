import { useEffect, useErrorBoundary, useLayoutEffect, useRef, useState } from 'preact/hooks';
import { quoted } from '../format';
import { FollowHealth } from '../state/health';
import { followChanges } from '../state/live';
import { useQuery } from '../state/query';
import { usePath } from '../state/router';
import { canAnywhere, loadSession, session } from '../state/session';
import { useStore } from '../state/store';
import { dismissToast, toasts } from '../state/toasts';
import { Button, Dialogs, ErrorNotice, Icon, Loading, Notice, Page } from '../ui';
import { Gate, Login, OidcCallback } from '../views/login';
import { Banner, FailoverBanner, RequestOutage } from './banner';
import { IncidentBanner } from './incident-banner';
import { useShortcuts } from './palette';
import { View } from './routes';
import { Sidebar } from './sidebar';
import { TaskPanel } from './task-panel';

const SESSION_RETRY_MS = 2000;
/** How soon a change of the user's rights shows. */
const SESSION_CHECK_MS = 15_000;

export function App() {
  const current = useStore(session);
  if (usePath().join('/') === 'oidc/callback') return <OidcCallback />;
  if (current === undefined) return <Starting />;
  return current ? <Console key={current.name} /> : <Login />;
}

function Starting() {
  const { error } = useQuery(loadSession, [], { everyMs: SESSION_RETRY_MS });
  if (!error) return <Loading />;
  return (
    <Gate title="Bellwether">{error.outage ? <RequestOutage error={error} /> : <ErrorNotice error={error} />}</Gate>
  );
}

function Console() {
  const segments = usePath();
  const address = segments.join('/');
  const main = useRef<HTMLElement>(null);
  const [navigating, setNavigating] = useState(false);
  useShortcuts();
  useEffect(() => {
    const stop = new AbortController();
    void followChanges(stop.signal);
    const timer = setInterval(() => void loadSession().catch(() => undefined), SESSION_CHECK_MS);
    return () => {
      stop.abort();
      clearInterval(timer);
    };
  }, []);
  useLayoutEffect(() => {
    setNavigating(false);
    main.current?.scrollTo(0, 0);
    // The link that led here may be gone, and with it the keyboard's position.
    if (history.state !== null && document.activeElement === document.body) main.current?.focus();
  }, [address]);

  return (
    <div class={navigating ? 'shell navigating' : 'shell'}>
      <a class="skip button primary" href="#main">
        Skip to content
      </a>
      <Sidebar current={segments[0] ?? ''} onToggle={() => setNavigating(!navigating)} />
      <div class="workspace">
        <Banner />
        <FailoverBanner />
        <IncidentBanner />
        <main id="main" ref={main} tabIndex={-1}>
          <Guarded key={segments[0]} name={segments[0] ?? ''} />
        </main>
        {canAnywhere('vm.view') && <TaskPanel />}
      </div>
      <FollowHealth />
      <Dialogs />
      <Toasts />
    </div>
  );
}

/** A fault in one view leaves the rest of the console usable. */
function Guarded({ name }: { name: string }) {
  const [fault] = useErrorBoundary(reportError) as [unknown, unknown];
  if (!fault) return <View name={name} />;
  return (
    <Page title="This view has failed" actions={<Button onClick={() => location.reload()}>Reload</Button>}>
      <Notice tone="error">{fault instanceof Error && fault.message}</Notice>
    </Page>
  );
}

function Toasts() {
  return (
    <div class="toasts" aria-live="polite">
      {useStore(toasts).map(({ id, tone, text, detail, download }) => (
        <div key={id} class={`toast tone-${tone}`}>
          <Icon name={tone} />
          <div>
            {quoted(text)}
            {detail && <small>{quoted(detail)}</small>}
            {download && (
              <small>
                <a download href={download}>
                  Download
                </a>
              </small>
            )}
          </div>
          <Button kind="quiet" small icon="close" label="Dismiss" onClick={() => dismissToast(id)} />
        </div>
      ))}
    </div>
  );
}
