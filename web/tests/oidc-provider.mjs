// An OpenID Connect provider for tests: node oidc-provider.mjs HOST PORT REDIRECT_URL...
//
// Its client is `bellwether`, with the secret `client-secret`. Anyone logs in with the password `sso-password`, and
// only `olga` is in a group, `Operators`. As is usual, the name and the groups are in the user info, not the ID token.

import { generateKeyPairSync, randomUUID } from 'node:crypto';
import { createServer } from 'node:http';
import { argv } from 'node:process';
import { text } from 'node:stream/consumers';
import { URLSearchParams } from 'node:url';
import Provider from 'oidc-provider';

const FORM = `<!doctype html><html lang="en"><title>Single sign-on</title><form method="post">
<label>User <input name="login"></label> <label>Password <input name="password" type="password"></label>
<button>Sign in</button></form></html>`;

const [host, port, ...redirectUrls] = argv.slice(2);
const { privateKey } = generateKeyPairSync('rsa', { modulusLength: 2048 });

const provider = new Provider(`http://${host}:${port}`, {
  clients: [{ client_id: 'bellwether', client_secret: 'client-secret', redirect_uris: redirectUrls }],
  claims: { openid: ['sub'], profile: ['preferred_username', 'groups'], email: ['email'] },
  cookies: { keys: [randomUUID()] },
  features: { devInteractions: { enabled: false } },
  jwks: { keys: [privateKey.export({ format: 'jwk' })] },
  pkce: { required: () => true },
  findAccount: (_context, sub) => ({
    accountId: sub,
    claims: () => ({ sub, preferred_username: sub, groups: sub === 'olga' ? ['Operators'] : [] }),
  }),
});

async function logIn(request, response) {
  const { params } = await provider.interactionDetails(request, response);
  const form = new URLSearchParams(await text(request));
  if (form.get('password') !== 'sso-password') {
    response.writeHead(200, { 'content-type': 'text/html' }).end(FORM);
    return;
  }
  const accountId = form.get('login');
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  const result = { login: { accountId }, consent: { grantId: await grant.save() } };
  await provider.interactionFinished(request, response, result);
}

const serve = provider.callback();
createServer((request, response) => {
  const handle = request.url.startsWith('/interaction/') ? logIn : serve;
  handle(request, response).catch((error) => response.writeHead(500).end(String(error)));
}).listen(Number(port), host);
