const ATTEMPTS = 5;
const message = document.getElementById("message");

// Return the JSON of a response. All routes are safe to repeat, so a request is repeated during an outage.
async function request(method, path, content) {
  const options = {method, headers: {"Content-Type": "application/json"}, body: JSON.stringify(content)};
  for (let attempt = 1; attempt <= ATTEMPTS; attempt++) {
    const response = await fetch(path, options).catch(() => null);
    if (response?.ok) {
      return response.json();
    }
    if (response && response.status < 500) {
      const {detail} = await response.json();
      throw new Error(detail);
    }
    await new Promise(resolve => setTimeout(resolve, 1000));
  }
  throw new Error("The shop is not available. Please look at your orders again later.");
}

// textContent keeps a text from being interpreted as HTML.
function element(tag, text) {
  return Object.assign(document.createElement(tag), {textContent: text});
}

function showList(id, lines) {
  document.getElementById(id).replaceChildren(...lines.map(line => element("li", line)));
}

function showError(error) {
  message.textContent = error.message;
}

async function load() {
  const bestSellers = await request("GET", "best-sellers");
  showList("best-sellers", bestSellers.map(([product, count]) => `${product}: ${count} sold`));
  const orders = await request("GET", "orders");
  showList("orders", orders.map(({product, invoice}) => `${product}: ${invoice ? `invoice ${invoice}` : "pending"}`));
}

// Load the lists once at a time, and once more if something has changed meanwhile.
let isLoading = false;
let isOutdated = false;
async function refresh() {
  isOutdated = true;
  while (isOutdated && !isLoading) {
    isOutdated = false;
    isLoading = true;
    await load().catch(showError);
    isLoading = false;
  }
}

async function order(product) {
  // crypto.randomUUID would need HTTPS. The server also accepts a UUID without dashes.
  const id = Array.from(crypto.getRandomValues(new Uint8Array(16)), byte => byte.toString(16).padStart(2, "0"));
  await request("PUT", `orders/${id.join("")}`, {product});
  message.textContent = "Thank you for your order.";
  refresh();
}

async function signIn(name) {
  await request("PUT", "session", {name});
  message.textContent = `Welcome, ${name}.`;
  refresh();
}

async function showProducts() {
  const prices = await request("GET", "prices");
  for (const [product, cents] of Object.entries(prices)) {
    const button = element("button", `Order a ${product} for $${(cents / 100).toFixed(2)}`);
    button.onclick = () => order(product).catch(showError);
    document.getElementById("products").append(button, " ");
  }
}

document.getElementById("sign-in").onsubmit = event => {
  event.preventDefault();
  signIn(event.target.customer.value).catch(showError);
};
new EventSource("sales").onmessage = refresh;
showProducts().catch(showError);
