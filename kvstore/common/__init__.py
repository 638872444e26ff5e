"""Small utilities that several layers share. They import nothing from those layers."""
