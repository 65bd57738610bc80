// Splits a manifest into its objects, and reads the fields that determine each object's URL.

import { mappingFields, scalar, sequenceItems, skipPreamble } from './yaml-outline.mjs';

/** @typedef {Record<'body' | 'apiVersion' | 'group' | 'version' | 'kind' | 'name' | 'generateName' | 'namespace', string>} ManifestObject */

/**
 * @param {string} body One object, or a List.
 * @returns {ManifestObject[]}
 */
function objectsOf(body) {
  const fields = mappingFields(body);
  const kind = scalar(fields.get('kind'));
  if (kind.endsWith('List') && fields.has('items')) return sequenceItems(fields.get('items')).flatMap(objectsOf);

  const apiVersion = scalar(fields.get('apiVersion'));
  const slash = apiVersion.indexOf('/');
  const metadata = mappingFields(fields.get('metadata'));

  return [{
    body,
    apiVersion,
    group: apiVersion.slice(0, Math.max(0, slash)),
    version: apiVersion.slice(slash + 1),
    kind,
    name: scalar(metadata.get('name')),
    generateName: scalar(metadata.get('generateName')),
    namespace: scalar(metadata.get('namespace')),
  }];
}

/** @param {string} manifest YAML or JSON documents, separated by `---`. */
export function documents(manifest) {
  const text = manifest.replace(/^\uFEFF/, '').replaceAll('\r\n', '\n');

  return text.split(/^(?:---|\.\.\.)(?=\s|$)/m).filter(skipPreamble).flatMap(objectsOf);
}
