import type { components } from './schema.d.ts';

/** A message of the API, by its name in the OpenAPI description. */
export type Schema<Name extends keyof components['schemas']> = components['schemas'][Name];

export type Permission = Schema<'Session'>['permissions'][number];
export type Hardware = Schema<'Hardware'>;
export type Vm = Schema<'Vm'>;
export type Node = Schema<'Node'>;
export type Task = Schema<'Task'>;
export type ClusterEvent = Schema<'Event'>;
