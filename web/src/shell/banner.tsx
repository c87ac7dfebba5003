import { words } from '../format';
import { connection } from '../state/live';
import { savedStore } from '../state/saved';
import { session } from '../state/session';
import { useStore } from '../state/store';
import { Notice } from '../ui';

/** Saved, because they are needed when nobody can be asked for them. */
const consoles = savedStore('consoles', '');
session.subscribe(() => consoles.set(session.get()?.web_urls.join(' ') ?? consoles.get()));

/** Says why the cluster does not answer, and where else to try. */
export function Outage({ code }: { code: string }) {
  const others = words(useStore(consoles)).filter((url) => url.startsWith('https://') && url !== location.origin);
  const noQuorum = code === 'no_quorum';
  return (
    <Notice tone="error" title={noQuorum ? 'The cluster has no quorum' : 'This controller is unreachable'}>
      {noQuorum
        ? 'This controller cannot reach a majority. Until more than half of the controllers are up, nothing can be changed and no VM fails over. '
        : 'The console keeps trying to reconnect. '}
      {session.get() && 'What you see may be out of date. '}
      {others.length > 0 && 'Other controllers: '}
      {others.map((url, index) => [
        index > 0 && ', ',
        <a href={url + location.pathname}>{url.replace('https://', '')}</a>,
      ])}
    </Notice>
  );
}

export function Banner() {
  const state = useStore(connection);
  if (state === 'live' || state === 'connecting') return null;
  return (
    <section class="banner" aria-label="Connection">
      <Outage code={state} />
    </section>
  );
}
