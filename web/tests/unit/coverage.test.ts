import assert from 'node:assert/strict';
import { test } from 'node:test';
import { read, sources } from './sources';

/** The operations that the console does not use, each with the reason. */
const UNUSED: Record<string, string> = {
  'GET /all-vms': 'GET /vms has pages and filters',
  'GET /backup-data': 'a WebSocket for programs; the console restores a backup, or downloads its files',
  'GET /metrics': 'for Prometheus',
  'GET /nodes/{node}/usage': 'its history has the hour too',
  'GET /tasks/{id}': 'its explanation has the task too',
  'GET /upload': 'a browser sends a file better as the body of POST /upload',
  'GET /users/{name}': 'the list has the same fields',
  'GET /vms/{vm}/screenshot': 'the screen is shown live',
  'GET /vms/{vm}/usage': 'its history has the hour too',
  'GET /warm-imports/{name}/disks/{disk}/hashes': 'for a client that reads the source, which a browser cannot',
  'POST /certificates/renew': 'renews the client certificate of its caller, and a browser has none',
  'POST /definitions/apply': 'for Terraform and Ansible',
  'POST /definitions/plan': 'for Terraform and Ansible',
  'POST /vms': 'POST /provision also creates the disks',
  'POST /vms/{vm}/check-delete': 'for clients that shut a VM down to delete it, which the console does not',
  'POST /vms/{vm}/resize-disk': 'a managed disk grows by its name, and the console adds no other disks',
  'POST /vms/{vm}/send-keys': 'the screen sends keys over VNC',
};

/** Each way in which the source names a route, with the method that this implies. */
const CALLS = [
  ['', /(?:api\.|stream(?:<.*>)?\(\s*'|method: '|open\(')(?<method>GET|POST|PUT|PATCH|DELETE)(?:\(|', (?:route: )?)/],
  ['POST', /(?<!', )route: |const route = |(?:backupWork|recover)\([^/]*?/],
  ['GET', /collect<.*>\(|BASE \+ |download href=\{?|keepConnected\(|const (?:path|socketRoute) = /],
] as const;

function used(): Set<string> {
  const found = new Set<string>();
  for (const [, source] of sources('src', /(?<!\.d)\.tsx?$/)) {
    const text = source.replace(/\s+\./g, '.');
    const verbs = [...text.matchAll(/verb: '(\w+)',/g)].map((it) => it[1] ?? '');
    for (const [implied, call] of CALLS) {
      const pattern = new RegExp(`(?:${call.source})\\s*(?:path)?['"\`](?:/api/v1|..BASE.)?(?<route>/[^'"\`?]*)`, 'g');
      for (const { groups: { method = implied, route = '' } = {} } of text.matchAll(pattern)) {
        for (const verb of [...verbs, '']) found.add(shape(`${method} ${route.replace('${verb}', verb)}`));
      }
    }
  }
  return found;
}

function shape(operation: string): string {
  return operation.replace(/\$?\{[^}]*\}/g, '*');
}

void test('every operation of the API is used, or listed with a reason', () => {
  const { paths } = JSON.parse(read('../docs/reference/openapi.json')) as {
    paths: Record<string, object>;
  };
  const all = Object.entries(paths).flatMap(([path, methods]) =>
    Object.keys(methods).map((it) => `${it.toUpperCase()} ${path.replace('/api/v1', '')}`),
  );
  const found = used();
  assert.deepEqual(all.filter((it) => !found.has(shape(it))).sort(), Object.keys(UNUSED).sort());
});
