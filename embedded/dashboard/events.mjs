// Orders Events and reads their messages. No I/O.

/** @import { ApiEvent } from './types.mjs' */

/** @param {ApiEvent} event */
export function eventTime(event) {
  return Date.parse(event.series?.lastObservedTime ?? event.lastTimestamp ?? event.eventTime ?? event.metadata.creationTimestamp);
}

/**
 * Timestamps have whole seconds, so the resourceVersion breaks ties.
 * @param {ApiEvent[]} events
 */
export function newestEvent(events) {
  /** @param {ApiEvent} event */
  const version = (event) => Number(event.metadata.resourceVersion);

  return [...events].sort((a, b) => eventTime(a) - eventTime(b) || version(a) - version(b)).at(-1);
}

/** @param {ApiEvent} event */
export const eventMessage = ({ reason, message = reason }) => message.replace(/^\(combined from similar events\): /, '');
