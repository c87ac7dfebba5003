// The browser's globals, with scripted replies in place of the network.

export type Reply = Response | 'lost';

export const refusal = (code: string, message = code) => Response.json({ error: { code, message } }, { status: 409 });

export const replies: Reply[] = [];
export const requests: { line: string; body: string }[] = [];

async function answer(request: Request, init?: RequestInit): Promise<Response> {
  const body = await (init ? new Response(init.body) : request).text();
  requests.push({ line: `${request.method} ${request.url.split('/api/v1')[1]}`, body });
  const reply = replies.shift() ?? refusal('internal', 'no reply is left');
  if (reply === 'lost') throw new TypeError('the connection is lost');
  return reply;
}

Object.assign(globalThis, {
  fetch: answer,
  addEventListener: () => undefined,
  location: { pathname: '/', search: '' },
  // The timer that keeps relative times current would keep the process alive.
  setInterval: () => undefined,
  Request: class extends Request {
    constructor(path: string, init?: RequestInit) {
      super(`https://console.invalid${path}`, init);
    }
  },
  XMLHttpRequest: class {
    upload = {};
    path = '';
    onload = () => undefined;
    onerror = () => undefined;
    setRequestHeader = () => undefined;
    open = (_: string, path: string) => (this.path = path);
    send = (body: Blob) =>
      answer(new Request(this.path, { method: 'POST', body })).then(
        async (reply) =>
          Object.assign(this, { status: reply.status, response: (await reply.json()) as unknown }).onload(),
        () => this.onerror(),
      );
  },
});
