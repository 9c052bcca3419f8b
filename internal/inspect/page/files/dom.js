// Elements are made anew from each response, and then merged into those on the page.

// make creates an element with properties and content.
export function make(tag, properties, ...inside) {
  const e = document.createElement(tag)
  for (const [name, value] of Object.entries(properties ?? {}))
    if (name in e) e[name] = value; else e.setAttribute(name, value)
  e.append(...inside.filter(x => x !== undefined && x !== ''))
  return e
}

const kindOf = node => node.nodeName + (node.dataset?.key ?? '')

// patch gives an element new content, which are nodes or strings. It changes only what differs, so the focus, scroll
// positions and the selection stay, and screen readers do not repeat themselves. In a list whose items come and go, the
// attribute data-key says which item is which. Of the handlers, only onclick is taken over.
export function patch(parent, ...content) {
  const nodes = content.filter(x => x !== '').map(x => x instanceof Node ? x : new Text(x))
  const unused = Map.groupBy(parent.childNodes, kindOf)
  const merged = nodes.map(node => merge(unused.get(kindOf(node))?.shift(), node))
  for (const node of [...unused.values()].flat()) node.remove()
  arrange(parent, merged)
}

// arrange puts nodes into an element, in this order. It moves as few as it can, since a moved node loses the focus.
export function arrange(parent, nodes) {
  let next = parent.firstChild
  for (const node of nodes)
    if (node === next) next = next.nextSibling; else parent.insertBefore(node, next)
}

// merge makes an old node like a new one, and returns it. Without an old node it returns the new one.
function merge(old, node) {
  if (!old) return node
  if (old instanceof Text) {
    if (old.data !== node.data) old.data = node.data
    return old
  }
  for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name)
  for (const {name, value} of node.attributes) {
    if (old.getAttribute(name) === value) continue
    if (name === 'style') old.style.cssText = value // the content security policy forbids setting the attribute
    else old.setAttribute(name, value)
  }
  old.onclick = node.onclick
  patch(old, ...node.childNodes)
  return old
}
