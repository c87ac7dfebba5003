/**
 * The page of the manual for each view, by the start of its path. `*` stands for a name. A page is a file below `docs/`,
 * without `.md`.
 */
export const MANUAL: Record<string, string> = {
  '/': 'howto/console',
  '/access': 'howto/users',
  '/access/certificates': 'howto/users#administrator-certificates',
  '/access/directories': 'howto/directories',
  '/access/grants': 'howto/users#roles',
  '/access/pools': 'howto/pools',
  '/access/roles': 'howto/users#roles',
  '/access/tokens': 'howto/users#api-tokens',
  '/account': 'howto/users#log-in',
  '/audit': 'howto/audit',
  '/backups': 'howto/backup',
  '/backups/list': 'howto/backup#restore',
  '/backups/policies': 'howto/backup#back-up',
  '/backups/repositories': 'howto/backup#add-a-repository',
  '/cluster': 'howto/maintenance',
  '/events': 'howto/monitoring',
  '/images': 'howto/images',
  '/incidents': 'howto/monitoring#incidents',
  '/networks': 'howto/networks',
  '/nodes': 'howto/maintenance',
  '/nodes/*': 'explanation/failover',
  '/notifications': 'howto/monitoring#get-notified-by-mail-or-webhook',
  '/plans': 'howto/disaster-recovery#recover-many-vms-with-a-plan',
  '/sites': 'howto/disaster-recovery',
  '/sites/replications': 'howto/disaster-recovery#monitor-replication',
  '/storages': 'howto/storage',
  '/tasks': 'howto/tasks',
  '/vms': 'howto/console#work-with-vms',
  '/vms/*': 'howto/vms',
  '/vms/*/checkpoints': 'howto/vms#take-a-checkpoint',
  '/vms/*/hardware': 'howto/vms#add-disks-and-nics',
  '/vms/*/placement': 'explanation/placement',
  '/vms/*/protection': 'howto/protection',
  '/vms/*/screen': 'howto/any-guest#use-the-screen-and-keyboard',
  '/warm-imports': 'howto/import',
};

/** The page for the view with this path, or else for the nearest view above it. */
export function manualPage(segments: string[]): string {
  const [view, , tab] = segments;
  const paths = [`/${view}/*/${tab}`, `/${segments.slice(0, 2).join('/')}`];
  if (segments.length > 1) paths.push(`/${view}/*`, `/${view}`);
  return paths.map((it) => MANUAL[it]).find(Boolean) ?? 'howto/console';
}
