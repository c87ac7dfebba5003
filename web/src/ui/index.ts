export * from './button';
export * from './dialog';
export * from './fields';
export * from './icon';
export * from './layout';
export * from './pager';
export * from './status';
export * from './table';
