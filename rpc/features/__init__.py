"""The optional features. They import the edge, and the edge never imports them."""
