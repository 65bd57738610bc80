// The fields of API objects that the dashboard reads. This file has only types, so browsers do not load it.

/**
 * @typedef {{ group: string, plural: string }} Resource
 * @typedef {Error & { code?: number }} RequestError
 * @typedef {Record<string, string | undefined>} Quantities
 * @typedef {{ requests?: Quantities, limits?: Quantities }} Requirements
 *
 * @typedef {object} Metadata
 * @property {string} name
 * @property {string} namespace
 * @property {string} uid
 * @property {string} resourceVersion
 * @property {string} creationTimestamp
 * @property {string} [deletionTimestamp]
 * @property {{ uid: string }[]} [ownerReferences]
 *
 * @typedef {object} EnvSource
 * @property {{ name: string, key: string }} [secretKeyRef]
 * @property {{ name: string, key: string }} [configMapKeyRef]
 * @property {{ fieldPath: string }} [fieldRef]
 * @property {{ resource: string }} [resourceFieldRef]
 *
 * @typedef {object} Container
 * @property {Requirements} [resources]
 * @property {string[]} [command]
 * @property {string[]} [args]
 * @property {{ name: string, value?: string, valueFrom?: EnvSource }[]} [env]
 * @property {{ prefix?: string, secretRef?: { name: string }, configMapRef?: { name: string } }[]} [envFrom]
 * @property {{ name: string, mountPath: string, subPath?: string, readOnly?: boolean }[]} [volumeMounts]
 *
 * @typedef {object} Volume
 * @property {string} name
 * @property {{ claimName: string, readOnly?: boolean }} [persistentVolumeClaim]
 * @property {{ name: string }} [configMap]
 * @property {{ secretName: string }} [secret]
 * @property {{ path: string }} [hostPath]
 * @property {{ reference: string }} [image]
 * @property {object} [ephemeral]
 *
 * @typedef {object} Pod
 * @property {Metadata} metadata
 * @property {{ nodeName?: string, containers?: Container[], initContainers?: Container[], volumes?: Volume[] }} [spec]
 * @property {{ phase?: string, containerStatuses?: { state?: { waiting?: object } }[] }} [status]
 *
 * @typedef {object} PersistentVolumeClaim
 * @property {Metadata} metadata
 * @property {{ resources?: Requirements }} [spec]
 * @property {{ phase?: string }} [status]
 *
 * @typedef {object} ResourceQuota
 * @property {Metadata} metadata
 * @property {{ hard?: Quantities, scopes?: string[], scopeSelector?: { matchExpressions?: ScopeRequirement[] } }} [spec]
 * @property {{ used?: Quantities }} [status]
 *
 * @typedef {{ scopeName: string, operator: string, values?: string[] }} ScopeRequirement
 *
 * @typedef {object} ApiEvent
 * @property {Metadata} metadata
 * @property {{ uid?: string }} involvedObject
 * @property {string} type
 * @property {string} reason
 * @property {string} [message]
 * @property {string} [lastTimestamp]
 * @property {string} [eventTime]
 * @property {{ lastObservedTime: string }} [series]
 */

/**
 * The state of a list. It has neither field while the list is loading.
 * @template T
 * @typedef {{ items?: T[], error?: RequestError }} Listed
 */

export {};
