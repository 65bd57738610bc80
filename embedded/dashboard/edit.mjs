// A form to edit the images and environment variables of a workload.

import { ask, h } from './dom.mjs';

/** Only single-line literal values are editable. Multi-line values and `valueFrom` are left unchanged. */
const plain = ({ env = [] }) => env.filter(({ value = '', valueFrom }) => !valueFrom && !/[\r\n]/.test(value));
export const written = (container) => plain(container).map(({ name, value = '' }) => `${name}=${value}`).join('\n');

/** The form's changes as a strategic merge patch of the container; null if there are none. */
export function changes(container, { image, variables }) {
  const wanted = new Map();
  for (const line of variables.split(/\r?\n/).filter((one) => one.trim())) {
    const at = line.indexOf('=');
    if (at < 1) throw new Error(`"${line}" is not a valid environment variable: use NAME=value.`);
    wanted.set(line.slice(0, at).trim(), line.slice(at + 1));
  }
  const had = new Map(plain(container).map(({ name, value = '' }) => [name, value]));
  const env = [
    ...[...wanted].filter(([name, value]) => had.get(name) !== value).map(([name, value]) => ({ name, value })),
    ...[...had.keys()].filter((name) => !wanted.has(name)).map((name) => ({ name, $patch: 'delete' })),
  ];
  const hidden = (container.env ?? []).find(({ name }) => wanted.has(name) && !had.has(name));
  if (hidden) throw new Error(`${hidden.name} has a value that this form does not show: change it as YAML.`);
  if (image.trim() === container.image && !env.length) return null;
  return { name: container.name, ...(image.trim() === container.image ? {} : { image: image.trim() }), ...(env.length ? { env } : {}) };
}

/** Shows the form and resolves to a patch of the pod template; null if nothing changed. */
export async function edited(name, effect, { spec: { containers, initContainers = [] } }) {
  const all = [...containers, ...initContainers];
  const fields = all.map((container, at) => h('fieldset', {}, h('legend', {}, container.name),
    h('label', {}, 'Image', h('input', { name: `image${at}`, value: container.image, required: true, spellcheck: 'false' })),
    h('label', {}, 'Environment variables, one per line', h('textarea', { class: 'code', name: `env${at}`, rows: Math.min(8, plain(container).length + 2), value: written(container), spellcheck: 'false', placeholder: 'NAME=value' }))));
  const data = await ask(`Edit ${name}`, effect, 'Save', { fields });
  if (!data) return null;
  const found = all.map((container, at) => changes(container, { image: data.get(`image${at}`), variables: data.get(`env${at}`) }));
  const [main, first] = [found.slice(0, containers.length).filter(Boolean), found.slice(containers.length).filter(Boolean)];
  if (!main.length && !first.length) return null;
  return { spec: { ...(main.length ? { containers: main } : {}), ...(first.length ? { initContainers: first } : {}) } };
}
