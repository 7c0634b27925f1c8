"""The page in Chromium, used as a person does: with the mouse, the keyboard and a finger."""

import os
import sys

from selenium import webdriver
from selenium.common.exceptions import NoSuchElementException, StaleElementReferenceException, TimeoutException
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait

PATIENCE_S = 90
PHONE = {"width": 390, "height": 780, "deviceScaleFactor": 2, "mobile": True}
FLAGS = [
    "--headless=new",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--window-size=1200,900",
]


def box(node):
    """The selector of a node's box."""
    return f'.node[data-node="{node}"]'


def card(pid, node):
    """The selector of a program's card."""
    return f'{box(node)} .card:not(.member)[data-pid="{pid}"]'


def move_button(node):
    return f'#choices button[data-to="{node}"]:enabled'


class Page:
    def __init__(self, job):
        self.job = job
        options = webdriver.ChromeOptions()
        options.binary_location = "/usr/bin/chromium"
        options.set_capability("goog:loggingPrefs", {"browser": "SEVERE"})
        for flag in FLAGS:
            options.add_argument(flag)
        self.browser = webdriver.Chrome(service=Service("/usr/bin/chromedriver"), options=options)

    def __enter__(self):
        return self

    def __exit__(self, _kind, error, _trace):
        try:
            if error:
                self.browser.save_screenshot(f"/tmp/browse-{self.job}.png")
                self.script_errors()
                print(f"the page says:\n{self.text('body')}\n", file=sys.stderr)
        finally:
            self.browser.quit()

    def script_errors(self):
        """Prints and returns the console's errors. A request that was refused is none, because the page tells of it."""
        errors = [entry["message"] for entry in self.browser.get_log("browser") if entry["source"] != "network"]
        print(*errors, sep="\n", file=sys.stderr)
        return errors

    def picture(self, name):
        if directory := os.environ.get("BROWSE_PICTURES"):
            self.browser.save_screenshot(f"{directory}/{name}.png")

    def open(self, address):
        self.browser.get(address)
        self.shown(".node")

    def script(self, source, *arguments):
        return self.browser.execute_script(source, *arguments)

    def until(self, what, condition):
        """Waits until `condition` returns something true, and returns that."""
        passing = [NoSuchElementException, StaleElementReferenceException, StopIteration]
        try:
            return WebDriverWait(self.browser, PATIENCE_S, 0.1, passing).until(lambda _: condition())
        except TimeoutException:
            raise AssertionError(f"not in time: {what}") from None

    def visible(self, selector):
        source = "return [...document.querySelectorAll(arguments[0])].filter((part) => part.checkVisibility())"
        return self.script(source, selector)

    def texts(self, selector):
        """The texts of the visible elements, all read at the same moment."""
        source = """return [...document.querySelectorAll(arguments[0])]
            .filter((part) => part.checkVisibility()).map((part) => part.innerText)"""
        return self.script(source, selector)

    def text(self, selector):
        return "\n".join(self.texts(selector))

    def shown(self, selector):
        """Waits for an element, and returns it."""
        return self.until(f"{selector} is shown", lambda: self.visible(selector))[0]

    def says(self, selector, *parts):
        """Waits until the text of the elements has all these parts."""
        self.until(f"{selector} says {parts}", lambda: all(part in self.text(selector) for part in parts))

    def is_in_view(self, selector):
        """Whether the middle of an element is within the window, and under nothing else."""
        source = """const { x, y, width, height } = arguments[0].getBoundingClientRect();
            return arguments[0].contains(document.elementFromPoint(x + width / 2, y + height / 2))"""
        return self.script(source, self.shown(selector))

    def has_focus(self, selector):
        return self.script("return document.activeElement.matches(arguments[0])", selector)

    def click(self, selector):
        self.shown(selector).click()

    def press(self, *keys):
        ActionChains(self.browser).send_keys(*keys).perform()

    def focus(self, selector):
        self.script("arguments[0].focus()", self.shown(selector))

    def lift(self, selector):
        ActionChains(self.browser).click_and_hold(self.shown(selector)).move_by_offset(30, 10).perform()

    def drop(self, node):
        heading = self.browser.find_element(By.CSS_SELECTOR, f"{box(node)} h2")
        ActionChains(self.browser).move_to_element(heading).release().perform()

    def become_phone(self):
        """A small touch screen, in the dark."""
        dark = {"features": [{"name": "prefers-color-scheme", "value": "dark"}]}
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", PHONE)
        self.browser.execute_cdp_cmd("Emulation.setTouchEmulationEnabled", {"enabled": True})
        self.browser.execute_cdp_cmd("Emulation.setEmulatedMedia", dark)

    def tap(self, selector):
        source = """arguments[0].scrollIntoView({ block: 'center' });
            const { x, y, width, height } = arguments[0].getBoundingClientRect();
            return { x: x + width / 2, y: y + height / 2 }"""
        point = self.script(source, self.shown(selector))
        self.browser.execute_cdp_cmd("Input.dispatchTouchEvent", {"type": "touchStart", "touchPoints": [point]})
        self.browser.execute_cdp_cmd("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})
