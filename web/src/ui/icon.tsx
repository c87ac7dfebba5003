const RING = 'M8 1.75a6.25 6.25 0 1 0 0 12.5 6.25 6.25 0 0 0 0-12.5z';
const SHIELD = 'M8 1.75 2.75 3.5v4.25c0 3 2 5.25 5.25 6.5 3.25-1.25 5.25-3.5 5.25-6.5V3.5z';

/** Outlines on a grid of 16 by 16. */
const PATHS = {
  overview: 'M2.25 2.25h4.5v6h-4.5zM9.25 2.25h4.5v3h-4.5zM9.25 7.75h4.5v6h-4.5zM2.25 10.75h4.5v3h-4.5z',
  vm: 'M2 3h12v8H2zM5.5 13.75h5M8 11v2.75',
  node: 'M2.25 2.5h11.5v4.5H2.25zM2.25 9h11.5v4.5H2.25zM4.75 4.75h.5M4.75 11.25h.5',
  storage: 'M2.75 4c0-2.7 10.5-2.7 10.5 0s-10.5 2.7-10.5 0v8c0 2.7 10.5 2.7 10.5 0V4M2.75 8c0 2.7 10.5 2.7 10.5 0',
  image: `${RING}M8 6.5a1.5 1.5 0 1 0 0 3 1.5 1.5 0 0 0 0-3z`,
  network: 'M6 2h4v3.5H6zM1.75 10.5h4V14h-4zM10.25 10.5h4V14h-4zM8 5.5V8M3.75 10.5V8h8.5v2.5',
  backup: 'M2 2.75h12v3H2zM3 5.75v7.5h10v-7.5M6.5 8.5h3',
  site: `${RING}M1.75 8h12.5M8 1.75c-3.5 3.5-3.5 9 0 12.5 3.5-3.5 3.5-9 0-12.5`,
  plan: 'm2 4 1.25 1.25L5.5 3M2 10.75 3.25 12l2.25-2.25M8 4.25h6M8 11h6',
  users:
    'M6 2.5a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5zM1.5 13.5c0-4.7 9-4.7 9 0M10.75 2.75c2.25.75 2.25 3.75 0 4.5M12.5 10.25c1.25.5 2 1.75 2 3.25',
  user: 'M8 2.25a2.75 2.75 0 1 0 0 5.5 2.75 2.75 0 0 0 0-5.5zM2.75 13.75c0-4.8 10.5-4.8 10.5 0',
  audit: 'M3.25 1.75h6.25l3.25 3.25v9.25h-9.5zM5.75 8h4.5M5.75 11h4.5',
  bell: 'M2.75 11.5C3.7 10.5 4 9.5 4 6.5c0-5.7 8-5.7 8 0 0 3 .3 4 1.25 5zM6.75 13.75h2.5',
  task: 'M1.5 8h3l2-5.25 3 10.5 2-5.25h3',
  event: 'M5.5 4H14M5.5 8H14M5.5 12H14M2.25 4h.25M2.25 8h.25M2.25 12h.25',
  shield: SHIELD,
  protected: `${SHIELD}M5.75 8l1.6 1.6 3-3.2`,
  key: 'M5.25 7.75a3 3 0 1 0 0 6 3 3 0 0 0 0-6zM7.5 8.5l6-6M11.25 4.75l2 2',
  terminal: 'm3 4.5 3.5 3.5L3 11.5M8.5 12H13',
  search: 'M7 2.25a4.75 4.75 0 1 0 0 9.5 4.75 4.75 0 0 0 0-9.5zM10.5 10.5l3.25 3.25',
  plus: 'M8 3v10M3 8h10',
  close: 'm4 4 8 8M12 4l-8 8',
  check: 'm3 8.5 3.25 3.25L13 4.5',
  more: 'M3 8a.5.5 0 1 0 0 .01zM8.5 8a.5.5 0 1 0 0 .01zM14 8a.5.5 0 1 0 0 .01z',
  menu: 'M2.5 4h11M2.5 8h11M2.5 12h11',
  down: 'm4 6 4 4 4-4',
  up: 'm4 10 4-4 4 4',
  left: 'M10 4 6 8l4 4',
  right: 'm6 4 4 4-4 4',
  arrow: 'M2.5 8h11M9.5 4l4 4-4 4',
  migrate: 'M2.5 5h11M11 2.5 13.5 5 11 7.5M13.5 11h-11M5 8.5 2.5 11 5 13.5',
  play: 'M4.5 2.75v10.5L13 8z',
  pause: 'M5.5 3v10M10.5 3v10',
  power: 'M8 1.75V7.5M4.75 3.75a5.5 5.5 0 1 0 6.5 0',
  edit: 'm2.5 13.5.75-3.25 8-8 2.5 2.5-8 8z',
  trash: 'M2.5 4.25h11M6 4V2.25h4V4M4 4.5l.5 9.25h7L12 4.5',
  copy: 'M5.75 5.75h8v8h-8zM3.5 10.25H2.25v-8h8V3.5',
  upload: 'M8 10.5v-8M5 5.25l3-3 3 3M2.5 10.5v3h11v-3',
  download: 'M8 2.25v8M5 7.5l3 3 3-3M2.5 10.5v3h11v-3',
  restore: 'M2.5 2.5v3.25h3.25M2.75 5.75A5.75 5.75 0 1 1 2.4 9.25',
  flask: 'M5.5 2h5M6.5 2v4.25l-3.75 7.5h10.5L9.5 6.25V2M4.5 10.5h7',
  clock: `${RING}M8 4.75V8l2.25 1.5`,
  logout: 'M6.5 2.5h-4v11h4M6.5 8H14M11 5l3 3-3 3',
  theme: `${RING}M8 1.75v12.5M8 5l3.5-1.5M8 8.5l5.5-2.5M8 12l6-2.75`,
  ok: `${RING}M5.5 8.25l1.75 1.75 3.25-3.75`,
  warn: 'M8 2 1.5 13.5h13zM8 6.5v3M8 11.5v.01',
  error: `${RING}M6 6l4 4M10 6l-4 4`,
  info: `${RING}M8 7.5V11M8 5.25v.01`,
  neutral: `${RING}M5.75 8h4.5`,
  busy: 'M8 1.75A6.25 6.25 0 1 1 1.75 8',
};

export type IconName = keyof typeof PATHS;

/** Decoration only: the text beside it carries the meaning. */
export function Icon({ name }: { name: IconName }) {
  return (
    <svg class={`icon icon-${name}`} viewBox="0 0 16 16" aria-hidden="true">
      <path d={PATHS[name]} />
    </svg>
  );
}
