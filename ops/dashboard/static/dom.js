// Build and update elements. Strings always become text nodes, so nothing that a client reports is parsed as HTML.

export const byId = (id) => document.getElementById(id);

/** Create an element. Children may be nested arrays; empty ones are left out. */
export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat(Infinity).filter(Boolean));
  return element;
}

/** Replace the children of `parent`, changing only what differs, so that selected text survives. A named button keeps the focus. */
export function update(parent, ...children) {
  const focused = parent.contains(document.activeElement) && document.activeElement.name;
  patch(parent, h("div", {}, children));
  if (focused) (parent.querySelector(`[name="${CSS.escape(focused)}"]`) ?? parent).focus({ preventScroll: true });
}

function patch(parent, model) {
  const present = [...parent.childNodes];
  const wanted = [...model.childNodes];
  wanted.forEach((node, index) => {
    const old = present[index];
    if (!old) parent.append(node);
    else if (old.isEqualNode(node)) return;
    else if (old.cloneNode().isEqualNode(node.cloneNode())) patch(old, node);
    else old.replaceWith(node);
  });
  for (const old of present.slice(wanted.length)) old.remove();
}

/** Show the `quoted` parts of a message as code. */
export const prose = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", {}, part) : part));

/** Return whether every word in a search field occurs in one of the texts. */
export function matches(field, ...texts) {
  const all = texts.join(" ").toLowerCase();
  return field.value.toLowerCase().split(" ").every((word) => all.includes(word));
}
