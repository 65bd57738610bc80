// Builds DOM elements from names, attributes and text. The dashboard never parses HTML, so an object's text cannot
// become markup.

/** An element. `on…` attributes are listeners; children are elements or text; what is null or false is left out. */
export function h(name, attributes, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (key.startsWith('on')) element.addEventListener(key.slice(2), value);
    else if (key === 'value') element.value = value;
    else element.setAttribute(key, value === true ? '' : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/** Shows a toast. Errors stay until they are dismissed. */
export function toast(text, isError = false) {
  const place = document.getElementById('toasts');
  const note = h('button', { class: isError ? 'toast bad' : 'toast', title: 'Dismiss', onclick: () => note.remove() }, text);
  place.append(note);
  while (place.childElementCount > 4) place.firstChild.remove();
  if (!isError) setTimeout(() => note.remove(), 5000);
}

/** Shows a confirmation dialog with `fields`. Resolves to the form data, or to null if cancelled. */
export function ask(title, text, confirm, { fields = [], danger = false } = {}) {
  return new Promise((resolve) => {
    const form = h('form', { method: 'dialog' },
      h('h2', {}, title),
      text && h('p', {}, text),
      fields,
      h('div', { class: 'actions' },
        h('button', { type: 'button', onclick: () => dialog.close() }, 'Cancel'),
        h('button', { class: danger ? 'danger' : 'primary', value: 'yes' }, confirm)));
    const dialog = h('dialog', {}, form);
    dialog.addEventListener('close', () => {
      dialog.remove();
      resolve(dialog.returnValue === 'yes' ? new FormData(form) : null);
    });
    document.body.append(dialog);
    dialog.showModal();
  });
}

/** A button that can be disabled with a reason, which a click shows. */
export function action(label, run, attributes = {}) {
  const button = h('button', {
    ...attributes,
    onclick: async () => {
      const why = button.dataset.why;
      if (why) return toast(why, true);
      button.disabled = true;
      try {
        await run();
      } catch (error) {
        toast(error.message, true);
      } finally {
        button.disabled = false;
      }
    },
  }, label);
  return button;
}

/** Disables a button with a reason; an empty reason enables it. */
export function forbid(button, why) {
  button.dataset.why = why;
  button.title = why;
  button.setAttribute('aria-disabled', String(Boolean(why)));
}

/** Cancels a click on a disabled link and shows the reason, because phones show no tooltips. */
export function barred(link, event) {
  if (!link.dataset.why) return;
  event.preventDefault();
  toast(link.dataset.why, true);
}

/** Text with a Copy button. */
export function copied(text, name = 'command') {
  const copy = action('Copy', async () => {
    await navigator.clipboard.writeText(text);
    toast('Copied');
  }, { class: 'copy' });
  return h('div', { class: 'copied' }, h('pre', { class: name }, text), copy);
}

/** Shows a modal dialog. */
export function show(title, ...content) {
  const dialog = h('dialog', { 'aria-label': title }, h('form', { method: 'dialog' }, h('h2', {}, title), content, h('div', { class: 'actions' }, h('button', { class: 'primary' }, 'Close'))));
  dialog.addEventListener('close', () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}
